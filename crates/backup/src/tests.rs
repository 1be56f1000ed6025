use std::fs;
use std::path::PathBuf;

use object_store::aws::{AmazonS3Builder, AmazonS3ConfigKey};

use crate::internal::{Encoding, FeedStart, Keys, Protection, Series};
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

/// A compressed backup, with three files of changes and then an idle period.
fn followed(directory: &Directory, protection: &Protection) -> Result<Reader, Error> {
    let location = directory.open()?;
    let mut writer = Writer::encoded(&location, "test", &Encoding::new(true, protection)?)?;
    writer.set_feed(FeedStart { cluster: String::new(), cursor: "start".to_owned(), time_ms: 1, swaps: 0 });
    let mut appender = writer.appender()?.expect("the backup has a feed");
    for (time_ms, changes) in (2..).zip(["one", "", "two", "three", ""]) {
        appender.append(changes.as_bytes(), &time_ms.to_string(), time_ms)?;
    }
    writer.write(STREAM)?;
    writer.finish(Vec::new(), 0)?;
    Reader::open(location)
}

fn changes(reader: &Reader) -> Result<Vec<u8>, Error> {
    let files = reader.position()?.expect("the backup has a feed").files;
    Ok(reader
        .changes(files)
        .map(|file| file.map(|(_, bytes)| bytes))
        .collect::<Result<Vec<_>, _>>()?
        .concat())
}

#[test]
fn damaged_missing_and_misplaced_changes_are_detected() -> Result<(), Box<dyn std::error::Error>> {
    let directory = Directory::new("changes");
    let reader = followed(&directory, &Protection::None)?;
    let first = fs::read(directory.0.join("changes-000000000.kpf"))?;
    for name in ["changes-000000001.kpf", "changes-000000002.kpf"] {
        let (path, good) = (directory.0.join(name), fs::read(directory.0.join(name))?);
        let flipped = (0..good.len()).map(|at| [&good[..at], &[good[at] ^ 1], &good[at + 1..]].concat());
        for bad in flipped.chain([Vec::new(), first.clone()]) {
            fs::write(&path, bad)?;
            assert!(matches!(changes(&reader), Err(Error::Damaged { .. })), "{name}");
        }
        fs::remove_file(&path)?;
        assert!(matches!(reader.position(), Err(Error::Damaged { .. })), "{name}");
        fs::write(&path, good)?;
    }
    assert_eq!((changes(&reader)?, directory.read()?), (b"onetwothree".to_vec(), STREAM.to_vec()));
    assert_eq!(reader.position()?.map(|end| (end.files, end.complete_ms)), Some((3, 6)));
    Ok(())
}

#[test]
fn only_one_writer_continues_a_backup() -> Result<(), Error> {
    let directory = Directory::new("writers");
    let end = followed(&directory, &Protection::None)?.position()?.expect("the backup has a feed");
    let series = Series::new(directory.open()?);
    let _lock = series.lock()?;
    assert!(matches!(series.lock(), Err(Error::Followed(_))));
    let resume =
        || Reader::open(directory.open()?).map(|it| it.into_appender(Encoding::default(), end.clone()));
    let (mut first, mut second) = (resume()?, resume()?);
    first.append(b"four", "7", 7)?;
    assert!(matches!(second.append(b"four", "8", 8), Err(Error::Followed(_))));
    Ok(())
}

#[test]
fn an_encrypted_backup_is_continued_without_a_secret() -> Result<(), Box<dyn std::error::Error>> {
    use age::secrecy::ExposeSecret;
    let (directory, identity) = (Directory::new("recipient"), age::pq::Identity::generate());
    let protection = Protection::Recipients(vec![identity.to_public().to_string()]);
    let reader = followed(&directory, &protection)?;
    assert!(matches!(Encoding::continuing(reader.manifest(), &Protection::None), Err(Error::Key(_))));
    let encoding =
        Encoding::continuing(reader.manifest(), &protection)?.ok_or("the recipients are the same")?;
    let end = reader.position()?.ok_or("the backup has a feed")?;
    reader.into_appender(encoding, end).append(b"four", "7", 7)?;
    let mut reader = Reader::open(directory.open()?)?;
    let mut keys = Keys::default();
    for identity in [age::pq::Identity::generate(), identity] {
        assert!(matches!(changes(&reader), Err(Error::Key(_))));
        keys.add_identities(identity.to_string().expose_secret())?;
        reader.unlock(&keys)?;
    }
    assert_eq!(changes(&reader)?, b"onetwothreefour");
    Ok(())
}

/// Guards `--keep` on stores that lack `POST /?delete`.
#[test]
fn s3_objects_are_deleted_singly() {
    let keys = AmazonS3Builder::new().with_access_key_id("id").with_secret_access_key("secret");
    let builder = configure(keys, "bucket", &S3Options::default()).unwrap();
    assert_eq!(builder.get_config_value(&AmazonS3ConfigKey::DisableBulkDelete).as_deref(), Some("true"));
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
