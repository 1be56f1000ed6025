//! A directory or an S3 prefix, as a flat set of files.

use std::ffi::OsStr;
use std::os::unix::fs::DirBuilderExt;
use std::time::Duration;

use bytes::Bytes;
use object_store::aws::{AmazonS3Builder, AmazonS3ConfigKey};
use object_store::local::LocalFileSystem;
use object_store::path::Path;
use object_store::{ObjectStore, ObjectStoreExt, PutMode, RetryConfig};
use tokio::runtime::Runtime;

use crate::Error;

/// Settings for `s3://` locations. The standard `AWS_*` variables supply the rest.
#[derive(Clone, Debug, Default)]
#[non_exhaustive]
pub struct S3Options {
    /// The URL of an S3-compatible server.
    pub endpoint: Option<String>,
    /// The bucket's region.
    pub region: Option<String>,
    /// Without access keys, allows asking the platform: web identity, the container's role or the instance metadata service.
    pub role_credentials: bool,
}

/// Where a backup is stored.
#[derive(Debug)]
pub struct Location {
    pub(crate) name: String,
    store: Box<dyn ObjectStore>,
    prefix: Path,
    runtime: Runtime,
}

impl Location {
    /// Opens a directory or `s3://bucket/prefix`. With `create`, a missing directory is made, for its owner alone.
    ///
    /// # Errors
    /// [`Error::Location`]. No request is sent yet.
    pub fn open(target: &OsStr, s3: &S3Options, create: bool) -> Result<Location, Error> {
        let name = target.to_string_lossy().into_owned();
        let unusable = |reason: String| Error::Location(format!("cannot use {name}: {reason}"));
        let (store, prefix) = match name.split_once("://") {
            None => directory(target.as_ref(), create),
            Some(("file", path)) => directory(path.as_ref(), create),
            Some(("s3", path)) => bucket(path, s3),
            Some(_) => Err(String::from("expected a directory or s3://bucket/prefix")),
        }
        .map_err(unusable)?;
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build();
        let runtime = runtime.map_err(|error| unusable(error.to_string()))?;
        Ok(Location { name, store, prefix, runtime })
    }

    fn path(&self, file: &str) -> Path {
        self.prefix.parts().chain([file.into()]).collect()
    }

    fn failed(&self, operation: &'static str, error: object_store::Error) -> Error {
        Error::Storage { operation, location: self.name.clone(), source: error.into() }
    }

    pub(crate) fn damaged(&self, file: &str, problem: &'static str) -> Error {
        Error::Damaged { location: self.name.clone(), file: file.to_owned(), problem }
    }

    pub(crate) fn list(&self) -> Result<Vec<String>, Error> {
        let listed = self.runtime.block_on(self.store.list_with_delimiter(Some(&self.prefix)));
        let objects = listed.map_err(|error| self.failed("list", error))?.objects;
        Ok(objects.iter().filter_map(|object| object.location.filename().map(str::to_owned)).collect())
    }

    pub(crate) fn read(&self, file: &str, max_bytes: usize) -> Result<Bytes, Error> {
        match self.runtime.block_on(self.store.get(&self.path(file))) {
            Ok(found) if found.meta.size > max_bytes as u64 => Err(self.damaged(file, "is too long")),
            Ok(found) => self.runtime.block_on(found.bytes()).map_err(|error| self.failed("read", error)),
            Err(object_store::Error::NotFound { .. }) => Err(self.damaged(file, "is missing")),
            Err(error) => Err(self.failed("read", error)),
        }
    }

    /// Atomic and durable.
    pub(crate) fn write(&self, file: &str, bytes: Bytes) -> Result<(), Error> {
        let written = self.runtime.block_on(self.store.put(&self.path(file), bytes.into()));
        written.map(drop).map_err(|error| self.failed("write to", error))
    }

    /// As [`Location::write`], but fails if the file exists with other contents.
    pub(crate) fn write_new(&self, file: &str, bytes: Bytes) -> Result<(), Error> {
        let path = self.path(file);
        if self
            .runtime
            .block_on(self.store.put_opts(&path, bytes.clone().into(), PutMode::Create.into()))
            .is_ok()
        {
            return Ok(());
        }
        // Some stores have no conditional write, and a retried request can collide with itself.
        if !self.list()?.iter().any(|name| name == file) {
            return self.write(file, bytes);
        }
        match self.read(file, bytes.len()) {
            Ok(found) if found == bytes => Ok(()),
            Err(error @ Error::Storage { .. }) => Err(error),
            _ => Err(Error::Exists(self.name.clone())),
        }
    }

    pub(crate) fn delete(&self, file: &str) -> Result<(), Error> {
        self.runtime
            .block_on(self.store.delete(&self.path(file)))
            .map_err(|error| self.failed("delete from", error))
    }
}

type Opened = Result<(Box<dyn ObjectStore>, Path), String>;

fn directory(path: &std::path::Path, create: bool) -> Opened {
    if create && !path.exists() {
        let made = std::fs::DirBuilder::new().recursive(true).mode(0o700).create(path);
        made.and_then(|()| std::fs::File::open(path.join(".."))?.sync_all())
            .map_err(|error| error.to_string())?;
    }
    if !path.metadata().map_err(|error| error.to_string())?.is_dir() {
        return Err(String::from("it is not a directory"));
    }
    let store = LocalFileSystem::new_with_prefix(path).map_err(|error| error.to_string())?;
    Ok((Box::new(store.with_fsync(true)), Path::default()))
}

fn bucket(path: &str, options: &S3Options) -> Opened {
    let (bucket, prefix) = path.split_once('/').unwrap_or((path, ""));
    let builder = configure(AmazonS3Builder::from_env(), bucket, options)?;
    #[allow(deprecated, reason = "ring has no post-quantum key exchange, but builds with a C compiler alone")]
    let provider = rustls::crypto::ring::default_provider();
    // It fails only if the process already has a provider.
    provider.install_default().ok();
    let store = builder.build().map_err(|error| error.to_string())?;
    Ok((Box::new(store), Path::parse(prefix).map_err(|error| error.to_string())?))
}

/// Also checks everything that goes into a URL or a header: the client panics on a malformed one.
pub(crate) fn configure(
    mut builder: AmazonS3Builder,
    bucket: &str,
    options: &S3Options,
) -> Result<AmazonS3Builder, String> {
    use AmazonS3ConfigKey as Key;
    let value = |key| builder.get_config_value(&key).filter(|value| !value.is_empty());
    let secrets = [Key::AccessKeyId, Key::SecretAccessKey, Key::Token].map(value);
    if secrets[..2].contains(&None) && !options.role_credentials {
        return Err(String::from(
            "set AWS_ACCESS_KEY_ID and AWS_SECRET_ACCESS_KEY, or pass --s3-role-credentials",
        ));
    }
    if secrets.iter().flatten().any(|secret| secret.contains(char::is_control)) {
        return Err(String::from("an AWS credential contains a line break or another control character"));
    }
    let region = options.region.clone().or(value(Key::Region)).unwrap_or_else(|| String::from("us-east-1"));
    let is_name = |text: &str| {
        !text.is_empty() && text.bytes().all(|c| c.is_ascii_alphanumeric() || b"._-".contains(&c))
    };
    if !is_name(bucket) || !is_name(&region) {
        return Err(String::from("bucket and region names consist of letters, digits, '.', '_' and '-'"));
    }
    if let Some(endpoint) = options.endpoint.clone().or(value(Key::S3Endpoint)).or(value(Key::Endpoint)) {
        let url = reqwest::Url::parse(&endpoint).ok().filter(|url| matches!(url.scheme(), "http" | "https"));
        let url = url.ok_or("the S3 endpoint must be a URL such as https://host:9000")?;
        builder = builder.with_allow_http(url.scheme() == "http");
        builder = builder.with_config(Key::S3Endpoint, url.as_str().trim_end_matches('/'));
    }
    // Shorter than the time for which the cluster keeps an idle backup.
    let retry = RetryConfig { retry_timeout: Duration::from_secs(60), ..RetryConfig::default() };
    Ok(builder.with_bucket_name(bucket).with_region(region).with_retry(retry))
}
