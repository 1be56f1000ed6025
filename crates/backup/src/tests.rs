use std::fs;
use std::path::PathBuf;

use object_store::aws::AmazonS3Builder;

use crate::location::configure;
use crate::{Error, Location, Reader, S3Options, Writer};

const STREAM: &[u8] = b"a stream that fills two files and a half";

struct Directory(PathBuf);

impl Directory {
    fn new(name: &str) -> Directory {
        Directory(std::env::temp_dir().join(format!("keypact-backup-{name}-{}", std::process::id())))
    }

    fn open(&self) -> Result<Location, Error> {
        Location::open(self.0.as_os_str(), &S3Options::default(), true)
    }

    fn read(&self) -> Result<Vec<u8>, Error> {
        Ok(Reader::open(self.open()?)?.files().collect::<Result<Vec<_>, _>>()?.concat())
    }
}

impl Drop for Directory {
    fn drop(&mut self) {
        fs::remove_dir_all(&self.0).ok();
    }
}

#[test]
fn every_changed_byte_and_missing_file_is_detected() -> Result<(), Box<dyn std::error::Error>> {
    let directory = Directory::new("damage");
    let location = directory.open()?;
    let mut writer = Writer::create(&location, "test")?;
    writer.write(STREAM)?;
    writer.finish(Vec::new(), 0)?;
    for path in location.list()?.iter().map(|name| directory.0.join(name)) {
        let good = fs::read(&path)?;
        let flipped = (0..good.len()).map(|at| [&good[..at], &[good[at] ^ 1], &good[at + 1..]].concat());
        for bad in flipped.chain([Vec::new(), good[..good.len() - 1].to_vec(), [&good[..], b"\n"].concat()]) {
            fs::write(&path, bad)?;
            assert!(matches!(directory.read(), Err(Error::Damaged { .. })), "{path:?}");
            fs::remove_file(&path)?;
        }
        assert!(matches!(directory.read(), Err(Error::Damaged { .. })), "{path:?}");
        fs::write(&path, good)?;
    }
    assert_eq!(directory.read()?, STREAM);
    Ok(())
}

#[test]
fn of_two_backups_to_one_location_the_first_to_finish_stays() -> Result<(), Error> {
    let directory = Directory::new("race");
    let location = directory.open()?;
    let (mut first, mut second) = (Writer::create(&location, "test")?, Writer::create(&location, "test")?);
    first.write(STREAM)?;
    second.write(b"other")?;
    first.finish(Vec::new(), 0)?;
    assert!(matches!(second.finish(Vec::new(), 0), Err(Error::Exists(_))));
    assert_eq!(directory.read()?, STREAM);
    Ok(())
}

/// No client is built, so nothing can be sent.
#[test]
fn s3_settings_are_checked_before_use() {
    let keys = || AmazonS3Builder::new().with_access_key_id("id").with_secret_access_key("secret");
    let rows = [
        (keys(), "bucket", "http://127.0.0.1:1", true),
        (AmazonS3Builder::new(), "bucket", "http://127.0.0.1:1", false),
        (keys().with_token("token\n"), "bucket", "http://127.0.0.1:1", false),
        (keys(), "a bucket", "http://127.0.0.1:1", false),
        (keys(), "bucket", "localhost:1", false),
    ];
    for (builder, bucket, endpoint, is_valid) in rows {
        let options = S3Options { endpoint: Some(endpoint.to_owned()), ..S3Options::default() };
        assert_eq!(configure(builder, bucket, &options).is_ok(), is_valid, "{bucket} at {endpoint}");
    }
}
