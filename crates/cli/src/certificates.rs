//! A cluster's own certificate authority, and `keypact cert`.

use std::fs;
use std::io::{self, Write};
use std::os::unix::fs::{DirBuilderExt, OpenOptionsExt};
use std::path::{Path, PathBuf};
use std::time::UNIX_EPOCH;

use clap::Args;
use keypact_node::internal::sorted::SortedSet;
use rcgen::{
    BasicConstraints, CertificateParams, DnType, ExtendedKeyUsagePurpose, IsCa, Issuer, KeyPair,
    KeyUsagePurpose,
};

use crate::failure::Failure;
use crate::input::duration::{self, DAY};
use crate::input::key_file::KeyFile;
use crate::output::{counted, say, say_json};
use crate::{address, owner};

const DIRECTORY: &str = "tls";
const AUTHORITY_DAYS: u32 = 3_650;
/// The longest validity that Apple's clients accept.
const NODE_DAYS: u32 = 824;
/// Named by every certificate, for tools on the node's own host.
const LOOPBACK: [&str; 3] = ["localhost", "127.0.0.1", "::1"];

const AFTER: &str = "\
Examples:
  keypact cert --dir cluster --new-authority --host db1 --out db1-tls
  keypact cert --dir cluster --host db4,10.0.0.4 --out db4-tls     for a node that will join
  keypact cert --dir cluster --host db1 --out cluster/node-1/tls   renew a running node's

Writes node.crt, node.key and ca.crt, replacing earlier ones. A running node reloads them within two seconds.";

/// Issue a node's certificate from the cluster's own authority
#[derive(Args)]
#[command(after_help = AFTER)]
pub(crate) struct Cert {
    /// The cluster's directory, which contains tls/ca.key
    #[arg(long, default_value = "./keypact-data")]
    dir: PathBuf,
    /// First create the authority in --dir, as `init --tls` and `up --tls` do; an existing one is never replaced
    #[arg(long)]
    new_authority: bool,
    /// Names and IP addresses of the node; loopback is always included
    #[arg(long, required = true, value_delimiter = ',', value_parser = address::host)]
    host: Vec<String>,
    /// Where to write the files
    #[arg(long, value_name = "DIR")]
    out: PathBuf,
    /// How long the certificate is valid
    #[arg(long, default_value_t = NODE_DAYS, value_parser = duration::within::<u32>(DAY, 1..=AUTHORITY_DAYS.into()))]
    days: u32,
    /// Print JSON
    #[arg(long)]
    json: bool,
}

impl Cert {
    pub(crate) fn run(self) -> Result<(), Failure> {
        owner::require_directory(&self.out)?;
        if self.new_authority {
            owner::require_directory(&self.dir.join(DIRECTORY))?;
            self.create_first_authority()?;
        }
        let hosts: Vec<&str> = self.host.iter().map(String::as_str).collect();
        issue(&self.dir.join(DIRECTORY), &self.out, &hosts, self.days)?;
        let [cert, key, ca] =
            ["node.crt", "node.key", "ca.crt"].map(|name| self.out.join(name).display().to_string());
        if self.json {
            return say_json(
                &serde_json::json!({ "tls_cert": cert, "tls_key": key, "tls_ca": ca, "days": self.days }),
            );
        }
        say(format!("Wrote {cert}, {key} and {ca}, valid for {}.", counted(self.days, "day")));
        Ok(())
    }

    /// Nodes that trust an earlier authority would reject every certificate of its replacement.
    fn create_first_authority(&self) -> Result<(), Failure> {
        let files = ["ca.key", "ca.crt"].map(|name| self.dir.join(DIRECTORY).join(name));
        match files.iter().find(|path| path.exists()) {
            Some(path) => Err(Failure::cannot(format!(
                "{} exists: leave out --new-authority to use that authority, or choose another --dir",
                path.display()
            ))),
            None => create_authority(&self.dir).map(drop),
        }
    }
}

/// Creates `tls/ca.key` and `tls/ca.crt` in a new cluster's directory. Returns the path of the certificate.
pub(crate) fn create_authority(cluster: &Path) -> Result<PathBuf, Failure> {
    let (directory, key) = (cluster.join(DIRECTORY), KeyPair::generate().map_err(failed)?);
    let certificate = authority_parameters().self_signed(&key).map_err(failed)?;
    write(&directory, &[("ca.key", key.serialize_pem()), ("ca.crt", certificate.pem())])?;
    Ok(directory.join("ca.crt"))
}

/// Writes `tls/node.crt`, `tls/node.key` and `tls/ca.crt` in a node's directory, if the cluster has an authority.
/// `hosts` may have ports.
pub(crate) fn issue_for_node(cluster: &Path, node: &Path, hosts: &[&str]) -> Result<bool, Failure> {
    let authority = cluster.join(DIRECTORY);
    if !authority.join("ca.key").exists() {
        return Ok(false);
    }
    issue(&authority, &node.join(DIRECTORY), hosts, NODE_DAYS).map(|()| true)
}

fn issue(authority: &Path, out: &Path, hosts: &[&str], days: u32) -> Result<(), Failure> {
    let read = |name: &str| {
        let with_advice = |failure: Failure| {
            Failure::cannot(format!(
                "{}; `keypact init --tls` or `keypact cert --new-authority` creates it",
                failure.text
            ))
        };
        KeyFile::read(&authority.join(name)).map(|file| file.ascii_text()).map_err(with_advice)
    };
    let issuer = Issuer::new(authority_parameters(), KeyPair::from_pem(&read("ca.key")?).map_err(failed)?);
    let name = |text: &&str| {
        let host = address::parse(text).map_or_else(|_| (*text).to_owned(), |(host, _)| host);
        host.trim_matches(['[', ']', '.']).to_owned()
    };
    let names: SortedSet<String> = hosts.iter().chain(&LOOPBACK).map(name).collect();
    let mut parameters = parameters("Keypact node", days);
    parameters.subject_alt_names =
        CertificateParams::new(Vec::from_iter(names)).map_err(failed)?.subject_alt_names;
    parameters.is_ca = IsCa::ExplicitNoCa;
    parameters.use_authority_key_identifier_extension = true;
    parameters.key_usages = vec![KeyUsagePurpose::DigitalSignature];
    parameters.extended_key_usages =
        vec![ExtendedKeyUsagePurpose::ServerAuth, ExtendedKeyUsagePurpose::ClientAuth];
    let key = KeyPair::generate().map_err(failed)?;
    let certificate = parameters.signed_by(&key, &issuer).map_err(failed)?;
    write(
        out,
        &[("ca.crt", read("ca.crt")?), ("node.key", key.serialize_pem()), ("node.crt", certificate.pem())],
    )
}

fn authority_parameters() -> CertificateParams {
    let mut parameters = parameters("Keypact cluster CA", AUTHORITY_DAYS);
    parameters.is_ca = IsCa::Ca(BasicConstraints::Constrained(0));
    parameters.key_usages = vec![KeyUsagePurpose::KeyCertSign, KeyUsagePurpose::CrlSign];
    parameters
}

fn parameters(common_name: &str, days: u32) -> CertificateParams {
    let now = rcgen::date_time_ymd(1970, 1, 1) + UNIX_EPOCH.elapsed().unwrap_or_default();
    let mut parameters = CertificateParams::default();
    parameters.distinguished_name.push(DnType::CommonName, common_name);
    // Backdated for hosts whose clocks are behind.
    (parameters.not_before, parameters.not_after) = (now - DAY, now + DAY * days);
    parameters
}

fn failed(error: rcgen::Error) -> Failure {
    Failure::cannot(format!("cannot create a certificate: {error}"))
}

/// Replaces each file atomically. Keys are readable only by their owner.
fn write(directory: &Path, files: &[(&str, String)]) -> Result<(), Failure> {
    let write_all = || -> io::Result<()> {
        fs::DirBuilder::new().recursive(true).mode(0o700).create(directory)?;
        for (name, text) in files {
            let temporary = directory.join(format!(".{name}.{}", crate::random::number()?));
            let mode = if name.ends_with(".key") { 0o600 } else { 0o644 };
            let mut file = fs::OpenOptions::new().write(true).create_new(true).mode(mode).open(&temporary)?;
            file.write_all(text.as_bytes())?;
            file.sync_all()?;
            fs::rename(temporary, directory.join(name))?;
        }
        fs::File::open(directory)?.sync_all()
    };
    write_all().map_err(|error| Failure::cannot(format!("cannot write to {}: {error}", directory.display())))
}
