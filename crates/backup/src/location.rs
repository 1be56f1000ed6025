//! A directory or an S3 prefix, as a flat set of files.

use std::ffi::{OsStr, OsString};
use std::os::unix::ffi::OsStrExt;
use std::path::PathBuf;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

use bytes::Bytes;
use futures_util::{StreamExt, TryStreamExt, future, stream};
use object_store::aws::{AmazonS3Builder, AmazonS3ConfigKey};
use object_store::memory::InMemory;
use object_store::path::Path;
use object_store::{BackoffConfig, ClientConfigKey, ObjectStore, ObjectStoreExt, PutMode, RetryConfig};
use tokio::runtime::Runtime;

use crate::refusal::{Connector, Refusal};
use crate::{Error, directory, with_causes};

/// How long a request is retried. Shorter than the time for which the cluster keeps an idle backup.
const RETRY_FOR: Duration = Duration::from_secs(60);
const RETRY_PAUSE_MAX: Duration = Duration::from_secs(3);
/// A store that has refused a conditional write is asked again after this time. Asking always would upload each file twice.
const REFUSAL_LASTS: Duration = Duration::from_secs(60);
/// The S3 client repeats a conditional write neither after a timeout nor after a conflict with a write that is still in flight.
const CREATE_ATTEMPTS: u32 = 3;
const CREATE_PAUSE: Duration = Duration::from_secs(1);

/// How a new file was kept from replacing another.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Creation {
    /// By the store, so no other writer can have created it.
    Exclusive,
    /// By looking first. Another writer that looked at the same moment may still replace it.
    Unguarded,
}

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

/// What a location was opened with.
#[derive(Clone, Debug)]
enum Origin {
    Target(OsString, S3Options),
    /// With the function that runs before and after each request.
    Memory(fn()),
}

/// Where a backup is stored.
#[derive(Debug)]
pub struct Location {
    pub(crate) name: String,
    store: Arc<dyn ObjectStore>,
    prefix: Path,
    /// Set for a directory, which is written without `store`.
    pub(crate) directory: Option<PathBuf>,
    runtime: Runtime,
    origin: Origin,
    /// When the store last refused a conditional write.
    refused_at: Mutex<Option<Instant>>,
}

impl Location {
    /// Opens a directory or `s3://bucket/prefix`. With `create`, a missing directory is made, for its owner alone.
    ///
    /// # Errors
    /// [`Error::Location`]. No request is sent yet.
    pub fn open(target: &OsStr, s3: &S3Options, create: bool) -> Result<Location, Error> {
        let name = target.to_string_lossy().into_owned();
        let unusable = |reason: String| Error::Location(format!("cannot use {name}: {reason}"));
        let local = |path: PathBuf| (directory::open(&path, create), Some(path));
        let (opened, directory) = match name.split_once("://") {
            None => local(target.into()),
            Some(("file", path)) => local(path.into()),
            Some(("s3", path)) => (bucket(path, s3), None),
            Some(_) => (Err(String::from("expected a directory or s3://bucket/prefix")), None),
        };
        let (store, prefix) = opened.map_err(unusable)?;
        let origin = Origin::Target(target.to_owned(), s3.clone());
        Ok(Location { directory, ..Location::in_store(name, store.into(), prefix, origin)? })
    }

    /// An empty location whose files are kept in memory, for the simulator. It calls `delay` before and after each request.
    #[doc(hidden)]
    pub fn in_memory(delay: fn()) -> Result<Location, Error> {
        let (name, store) = (String::from("memory://backup"), Arc::new(InMemory::new()));
        Location::in_store(name, store, Path::default(), Origin::Memory(delay))
    }

    fn in_store(
        name: String,
        store: Arc<dyn ObjectStore>,
        prefix: Path,
        origin: Origin,
    ) -> Result<Location, Error> {
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build();
        let runtime = runtime.map_err(|error| Error::Location(format!("cannot use {name}: {error}")))?;
        Ok(Location { name, store, prefix, directory: None, runtime, origin, refused_at: Mutex::default() })
    }

    pub(crate) fn is_in_memory(&self) -> bool {
        matches!(self.origin, Origin::Memory(_))
    }

    fn block_on<T>(&self, request: impl Future<Output = T>) -> T {
        let delay = if let Origin::Memory(delay) = self.origin { delay } else { || () };
        delay();
        let result = self.runtime.block_on(request);
        delay();
        result
    }

    /// Opens a subdirectory, or with an empty `name` this location again, for use on any thread.
    pub(crate) fn child(&self, name: &str, create: bool) -> Result<Location, Error> {
        let Origin::Target(mut target, s3) = self.origin.clone() else {
            let prefix = if name.is_empty() { self.prefix.clone() } else { self.path(name) };
            let (name, store) = (format!("memory://backup/{prefix}"), Arc::clone(&self.store));
            return Location::in_store(name, store, prefix, self.origin.clone());
        };
        if !name.is_empty() && !target.as_bytes().ends_with(b"/") {
            target.push("/");
        }
        target.push(name);
        Location::open(&target, &s3, create)
    }

    /// Opens a subdirectory, if there is one.
    pub(crate) fn existing_child(&self, name: &str) -> Result<Option<Location>, Error> {
        let exists = match &self.directory {
            Some(directory) => {
                directory.join(name).try_exists().map_err(|error| self.failed("list", error))?
            }
            // Listing this location would take a request for each thousand files of changes.
            None => {
                let listed = self.block_on(self.store.list_with_delimiter(Some(&self.path(name))));
                let listed = listed.map_err(|error| self.failed("list", error))?;
                !(listed.objects.is_empty() && listed.common_prefixes.is_empty())
            }
        };
        exists.then(|| self.child(name, false)).transpose()
    }

    fn path(&self, file: &str) -> Path {
        self.prefix.parts().chain([file.into()]).collect()
    }

    pub(crate) fn failed(
        &self,
        operation: &'static str,
        error: impl Into<Box<dyn std::error::Error + Send + Sync>>,
    ) -> Error {
        let source = error.into();
        // The client passes on S3's error code only as part of the response's text.
        if source.to_string().contains("<Code>NoSuchBucket</Code>") {
            return Error::Location(format!("cannot use {}: the bucket does not exist", self.name));
        }
        Error::Storage { operation, location: self.name.clone(), source }
    }

    pub(crate) fn damaged(&self, file: &str, problem: &'static str) -> Error {
        Error::Damaged { location: self.name.clone(), file: file.to_owned(), problem }
    }

    pub(crate) fn list(&self) -> Result<Vec<String>, Error> {
        self.entries().map(|(files, _)| files)
    }

    /// The names of the files, and of the subdirectories.
    pub(crate) fn entries(&self) -> Result<(Vec<String>, Vec<String>), Error> {
        let listed = self.block_on(self.store.list_with_delimiter(Some(&self.prefix)));
        let listed = listed.map_err(|error| self.failed("list", error))?;
        let name = |path: &Path| path.filename().map(str::to_owned);
        let files = listed.objects.iter().filter_map(|object| name(&object.location)).collect();
        Ok((files, listed.common_prefixes.iter().filter_map(name).collect()))
    }

    pub(crate) fn has(&self, file: &str) -> Result<bool, Error> {
        match self.block_on(self.store.head(&self.path(file))) {
            Ok(_) => Ok(true),
            Err(object_store::Error::NotFound { .. }) => Ok(false),
            Err(error) => Err(self.failed("read", error)),
        }
    }

    /// Reads the files concurrently.
    pub(crate) fn read_all(&self, files: &[String], max_bytes: usize) -> Vec<Result<Bytes, Error>> {
        let reads = files.iter().map(|file| async move {
            let found = self.store.get(&self.path(file)).await.ok()?;
            Some(found).filter(|found| found.meta.size <= max_bytes as u64)?.bytes().await.ok()
        });
        let results = self.block_on(future::join_all(reads));
        // A second attempt finds out what is wrong.
        let mut explained = Vec::new();
        for (file, result) in files.iter().zip(results) {
            explained.push(result.map_or_else(|| self.read(file, max_bytes), Ok));
            if explained.last().is_some_and(Result::is_err) {
                break;
            }
        }
        explained
    }

    pub(crate) fn read(&self, file: &str, max_bytes: usize) -> Result<Bytes, Error> {
        match self.block_on(self.store.get(&self.path(file))) {
            Ok(found) if found.meta.size > max_bytes as u64 => Err(self.damaged(file, "is too long")),
            Ok(found) => self.block_on(found.bytes()).map_err(|error| self.failed("read", error)),
            // A missing bucket gives the same status as a missing file.
            Err(object_store::Error::NotFound { .. }) => match self.list() {
                Err(no_bucket @ Error::Location(_)) => Err(no_bucket),
                _ => Err(self.damaged(file, "is missing")),
            },
            Err(error) => Err(self.failed("read", error)),
        }
    }

    /// Atomic and durable.
    pub(crate) fn write(&self, file: &str, bytes: Bytes) -> Result<(), Error> {
        self.put(file, bytes, PutMode::Overwrite)
    }

    fn put(&self, file: &str, bytes: Bytes, mode: PutMode) -> Result<(), Error> {
        if let Some(directory) = &self.directory {
            let written = directory::write(directory, file, &bytes, mode == PutMode::Overwrite);
            return written.map_err(|error| self.failed("write to", error));
        }
        let written = self.block_on(self.store.put_opts(&self.path(file), bytes.into(), mode.into()));
        written.map(drop).map_err(|error| self.failed("write to", error))
    }

    /// As [`Location::write`], but fails with [`Error::Exists`] if the file exists with other contents.
    pub(crate) fn write_new(&self, file: &str, bytes: Bytes) -> Result<Creation, Error> {
        let is_refused = self.refused_at().is_some_and(|time| time.elapsed() < REFUSAL_LASTS);
        if !is_refused && self.write_conditionally(file, &bytes)? {
            return Ok(Creation::Exclusive);
        }
        if self.has(file)? {
            self.confirm(file, &bytes)?;
        } else {
            self.write(file, bytes)?;
        }
        Ok(Creation::Unguarded)
    }

    /// Returns `false` if the store has no conditional write. A failure that may pass is no reason to write without one.
    fn write_conditionally(&self, file: &str, bytes: &Bytes) -> Result<bool, Error> {
        let (began, mut attempt) = (Instant::now(), 1);
        loop {
            let Err(error) = self.put(file, bytes.clone(), PutMode::Create) else { return Ok(true) };
            if is_unsupported(&error) {
                *self.refused_at() = Some(Instant::now());
                return Ok(false);
            }
            // A repeated request can collide with itself.
            if self.has(file)? {
                return self.confirm(file, bytes).map(|()| true);
            }
            // File systems without hard links report that with various codes.
            if self.directory.is_some() {
                return Ok(false);
            }
            if attempt == CREATE_ATTEMPTS || began.elapsed() > RETRY_FOR {
                return Err(error);
            }
            attempt += 1;
            std::thread::sleep(CREATE_PAUSE);
        }
    }

    fn refused_at(&self) -> MutexGuard<'_, Option<Instant>> {
        self.refused_at.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Fails with [`Error::Exists`] unless the file has these contents.
    pub(crate) fn confirm(&self, file: &str, bytes: &Bytes) -> Result<(), Error> {
        match self.read(file, bytes.len()) {
            Ok(found) if found == bytes => Ok(()),
            Err(error @ Error::Storage { .. }) => Err(error),
            _ => Err(Error::Exists(self.name.clone())),
        }
    }

    pub(crate) fn delete(&self, file: &str) -> Result<(), Error> {
        self.block_on(self.store.delete(&self.path(file))).map_err(|error| self.failed("delete from", error))
    }

    /// Deletes all files, and a directory itself.
    pub(crate) fn delete_all(&self) -> Result<(), Error> {
        if let Some(directory) = &self.directory {
            return std::fs::remove_dir_all(directory).map_err(|error| self.failed("delete", error));
        }
        let paths: Vec<_> = self.list()?.iter().map(|file| Ok(self.path(file))).collect();
        let deleted = async { self.store.delete_stream(stream::iter(paths).boxed()).try_collect().await };
        let deleted: Result<Vec<Path>, _> = self.block_on(deleted);
        deleted.map(drop).map_err(|error| self.failed("delete from", error))
    }

    pub(crate) fn remove_staged_files(&self) {
        // They only take space.
        if let Some(directory) = &self.directory {
            directory::remove_staged_files(directory).ok();
        }
    }
}

fn is_unsupported(error: &Error) -> bool {
    let Error::Storage { source, .. } = error else { return false };
    // `AWS_CONDITIONAL_PUT=disabled` makes the client itself refuse.
    matches!(source.downcast_ref(), Some(object_store::Error::NotImplemented { .. }))
        || Refusal::is_cause_of(&**source)
}

pub(crate) type Opened = Result<(Box<dyn ObjectStore>, Path), String>;

fn bucket(path: &str, options: &S3Options) -> Opened {
    let (bucket, prefix) = path.split_once('/').unwrap_or((path, ""));
    let builder = configure(AmazonS3Builder::from_env(), bucket, options)?;
    #[allow(deprecated, reason = "ring has no post-quantum key exchange, but builds with a C compiler alone")]
    let provider = rustls::crypto::ring::default_provider();
    // It fails only if the process already has a provider.
    provider.install_default().ok();
    let is_http =
        builder.get_config_value(&AmazonS3ConfigKey::S3Endpoint).is_some_and(|url| url.starts_with("http:"));
    // The client loads the system's authorities even if it will never use TLS.
    let without_roots = AmazonS3ConfigKey::Client(ClientConfigKey::NoSystemCertificates);
    let built = builder.clone().build().or_else(|error| {
        if is_http { builder.with_config(without_roots, "true").build() } else { Err(error) }
    });
    let store = built.map_err(|error| match with_causes(&error) {
        text if text.contains("No CA certificates") => String::from(
            "this system has no trusted certificates for HTTPS: install ca-certificates, or set SSL_CERT_FILE",
        ),
        text => text,
    })?;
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
    // Some S3-compatible stores lack the bulk request, which the client would use even for one file.
    builder = builder.with_disable_bulk_delete(true);
    // Retrying ends at whichever limit comes first, so the count must exceed what fits into the time.
    let backoff = BackoffConfig { max_backoff: RETRY_PAUSE_MAX, ..BackoffConfig::default() };
    let max_retries = RETRY_FOR.div_duration_f64(backoff.init_backoff) as usize;
    let retry = RetryConfig { backoff, max_retries, retry_timeout: RETRY_FOR };
    Ok(builder.with_bucket_name(bucket).with_region(region).with_retry(retry).with_http_connector(Connector))
}
