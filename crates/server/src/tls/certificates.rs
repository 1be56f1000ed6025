//! Reads and checks a node's PEM files, at start-up and whenever they change.

use std::fmt::Display;
use std::fs::File;
use std::io::{self, Read};
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use rustls::client::danger::ServerCertVerifier;
use rustls::client::{Resumption, WebPkiServerVerifier};
use rustls::crypto::CryptoProvider;
use rustls::pki_types::pem::PemObject;
use rustls::pki_types::{CertificateDer, PrivateKeyDer, ServerName, UnixTime};
use rustls::server::WebPkiClientVerifier;
use rustls::server::danger::ClientCertVerifier;
use rustls::sign::{CertifiedKey, SingleCertAndKey};
use rustls::{CertificateError, ClientConfig, Error, RootCertStore, ServerConfig};

use crate::service::Contents;
use crate::{Identity, TlsFiles};

const FILE_BYTES_MAX: u64 = 4 << 20;
const DAY_SECONDS: u64 = 86_400;
/// A certificate that expires within this many days is logged once a day.
const WARNING_DAYS: u64 = 14;

/// What new connections use.
#[derive(Clone)]
pub(crate) struct Configs {
    pub(crate) clients: Arc<ServerConfig>,
    pub(crate) http: Arc<ServerConfig>,
    pub(crate) peers: Arc<ServerConfig>,
    pub(crate) dialler: Arc<ClientConfig>,
    /// When the first certificate of the node's chain expires, in Unix seconds.
    pub(crate) expiry: u64,
    /// The same for the authority that has signed that chain, if it is known.
    pub(crate) authority_expiry: Option<u64>,
    pub(crate) contents: Arc<Contents>,
}

pub(super) struct Loader {
    files: TlsFiles,
    /// The name by which peers dial this node.
    name: ServerName<'static>,
    /// Whether a certificate that peers would reject is an error. A single node may start with one.
    is_strict: bool,
    /// What the last poll read, and whether that has been loaded or rejected.
    seen: (Result<Contents, String>, bool),
    next_warning: u64,
    expiry: u64,
}

impl Loader {
    pub(super) fn new(files: &TlsFiles, identity: &Identity) -> Result<(Loader, Configs), String> {
        // A restarted core must take what its siblings still use, even if that has expired.
        let is_strict = identity.members.len() > 1 && files.supplied.is_none();
        Loader::at_address(files, &identity.me().peer, is_strict)
    }

    fn at_address(files: &TlsFiles, peer: &str, is_strict: bool) -> Result<(Loader, Configs), String> {
        let name = server_name(peer).map_err(|error| format!("{peer}: {error}"))?;
        let seen = (read_all(files), true);
        let mut loader = Loader { files: files.clone(), name, is_strict, seen, next_warning: 0, expiry: 0 };
        loader.load().map(|configs| (loader, configs))
    }

    /// Loads changed files once they are the same in two polls, because they are replaced one at a time.
    pub(super) fn poll(&mut self) -> Option<Configs> {
        self.warn_of_expiry();
        let contents = read_all(&self.files);
        if contents != self.seen.0 {
            self.seen = (contents, false);
            // A supervisor has already waited for all of the files.
            let may_be_incomplete = self.files.supplied.is_none();
            if may_be_incomplete {
                return None;
            }
        }
        if std::mem::replace(&mut self.seen.1, true) {
            return None;
        }
        self.load()
            .inspect(|configs| tracing::info!(expiry = configs.expiry, "reloaded the TLS certificates"))
            .inspect_err(|error| tracing::error!("keeping the previous TLS certificates: {error}"))
            .ok()
    }

    fn warn_of_expiry(&mut self) {
        let now = UnixTime::now().as_secs();
        if now >= self.next_warning {
            let hours_left = self.expiry.saturating_sub(now) / 3_600;
            tracing::warn!(hours_left, file = ?self.files.cert, "the TLS certificate expires soon; renew it");
            self.next_warning = now + DAY_SECONDS;
        }
    }

    fn load(&mut self) -> Result<Configs, String> {
        let contents = Arc::new(self.seen.0.clone()?);
        let [cert, key, ca] = &*contents;
        let files = &self.files;
        #[allow(
            deprecated,
            reason = "ring has no post-quantum key exchange, but builds with a C compiler alone"
        )]
        let provider = Arc::new(rustls::crypto::ring::default_provider());
        let chain = certificates(&files.cert, cert)?;
        // The parser's errors can quote the key.
        let key = PrivateKeyDer::from_pem_slice(key)
            .map_err(|_| about(&files.key, &"no unencrypted PEM key found"))?;
        let certified =
            CertifiedKey::from_der(chain.clone(), key, &provider).map_err(|error| match error {
                Error::InconsistentKeys(_) => {
                    about(&files.key, &format!("not the key of {}", files.cert.display()))
                }
                Error::InvalidCertificate(error) => {
                    about(&files.cert, &format!("not an X.509 v3 certificate ({error})"))
                }
                error => about(&files.key, &error),
            })?;
        let mut roots = RootCertStore::empty();
        let authorities = certificates(&files.ca, ca)?;
        roots.add_parsable_certificates(authorities.iter().cloned());
        let (roots, own) = (Arc::new(roots), Arc::new(SingleCertAndKey::from(certified)));
        let of_clients = WebPkiClientVerifier::builder_with_provider(roots.clone(), provider.clone()).build();
        let of_clients = of_clients.map_err(|error| about(&files.ca, &error))?;
        let of_servers = WebPkiServerVerifier::builder_with_provider(roots, provider.clone()).build();
        let of_servers = of_servers.map_err(|error| about(&files.ca, &error))?;
        self.check_as_peer(&chain, &*of_clients, &of_servers)?;
        self.expiry = chain.iter().filter_map(|cert| expiry(cert, &*of_clients)).min().unwrap_or(0);
        self.next_warning = self.expiry.saturating_sub(WARNING_DAYS * DAY_SECONDS);
        let authority_expiry = authority_expiry(&chain, self.expiry, &authorities, &provider);

        let server = |needs_certificate: bool| {
            let verifier =
                if needs_certificate { of_clients.clone() } else { WebPkiClientVerifier::no_client_auth() };
            let builder =
                ServerConfig::builder_with_provider(provider.clone()).with_safe_default_protocol_versions();
            let builder = builder.expect("ring supports TLS 1.2 and 1.3");
            Arc::new(builder.with_client_cert_verifier(verifier).with_cert_resolver(own.clone()))
        };
        let mut dialler = ClientConfig::builder_with_provider(provider.clone())
            .with_protocol_versions(&[&rustls::version::TLS13])
            .expect("ring supports TLS 1.3")
            .with_webpki_verifier(of_servers)
            .with_client_cert_resolver(own.clone());
        // A resumed session would skip the check of an expired certificate.
        dialler.resumption = Resumption::disabled();
        let [clients, http, peers] = [self.files.client_auth, false, true].map(server);
        Ok(Configs {
            clients,
            http,
            peers,
            dialler: Arc::new(dialler),
            expiry: self.expiry,
            authority_expiry,
            contents,
        })
    }

    /// Verifies the node's own chain as a peer with the same CA file would.
    fn check_as_peer(
        &mut self,
        chain: &[CertificateDer<'_>],
        of_clients: &dyn ClientCertVerifier,
        of_servers: &WebPkiServerVerifier,
    ) -> Result<(), String> {
        let (leaf, rest, now) = (&chain[0], &chain[1..], UnixTime::now());
        let as_server = of_servers.verify_server_cert(leaf, rest, &self.name, &[], now);
        let Err(error) = as_server.and_then(|_| of_clients.verify_client_cert(leaf, rest, now)) else {
            self.is_strict = true;
            return Ok(());
        };
        // Time cures this one, so the next poll tries again.
        self.seen.1 = !self.is_strict
            || !matches!(error, Error::InvalidCertificate(CertificateError::NotValidYetContext { .. }));
        let problem = format!(
            "peers would reject {} ({error}); it must be signed by a CA in {}, list {} as a subject alternative name, \
             and allow server and client authentication",
            self.files.cert.display(),
            self.files.ca.display(),
            self.name.to_str()
        );
        if self.is_strict {
            return Err(problem);
        }
        tracing::warn!("{problem}");
        Ok(())
    }
}

/// Checks that a member of a cluster could start with these files, if others dial it at the `host:port` in `peer`.
///
/// # Errors
/// A sentence that names the file and its problem.
pub fn check_certificate(files: &TlsFiles, peer: &str) -> Result<(), String> {
    Loader::at_address(files, peer, true).map(drop)
}

/// The name that the certificate at `host:port` must have.
pub(crate) fn server_name(address: &str) -> io::Result<ServerName<'static>> {
    let host = address.rsplit_once(':').map_or(address, |(host, _)| host);
    ServerName::try_from(host.trim_matches(['[', ']']).to_owned()).map_err(io::Error::other)
}

/// rustls reveals a certificate's end only in the error for a later time.
fn expiry(certificate: &CertificateDer<'_>, verifier: &dyn ClientCertVerifier) -> Option<u64> {
    match verifier.verify_client_cert(certificate, &[], UnixTime::since_unix_epoch(Duration::MAX)) {
        Err(Error::InvalidCertificate(CertificateError::ExpiredContext { not_after, .. })) => {
            Some(not_after.as_secs())
        }
        _ => None,
    }
}

/// When the last of the `authorities` that have signed the chain expires. The file may list others, for clients or during a change.
///
/// Nodes do not check this time of each other, but clients that use OpenSSL do.
fn authority_expiry(
    chain: &[CertificateDer<'static>],
    chain_expiry: u64,
    authorities: &[CertificateDer<'static>],
    provider: &Arc<CryptoProvider>,
) -> Option<u64> {
    let (leaf, intermediates) = chain.split_first()?;
    let while_valid =
        UnixTime::since_unix_epoch(Duration::from_secs(UnixTime::now().as_secs().min(chain_expiry)));
    let expiry_if_signer = |authority: &CertificateDer<'static>| {
        let mut roots = RootCertStore::empty();
        roots.add(authority.clone()).ok()?;
        let verifier = WebPkiClientVerifier::builder_with_provider(Arc::new(roots), Arc::clone(provider))
            .build()
            .ok()?;
        verifier.verify_client_cert(leaf, intermediates, while_valid).ok()?;
        expiry(authority, &*verifier)
    };
    authorities.iter().filter_map(expiry_if_signer).max()
}

fn about(path: &Path, problem: &dyn Display) -> String {
    format!("{}: {problem}", path.display())
}

fn certificates(path: &Path, pem: &[u8]) -> Result<Vec<CertificateDer<'static>>, String> {
    let found = CertificateDer::pem_slice_iter(pem).collect::<Result<Vec<_>, _>>();
    found.ok().filter(|found| !found.is_empty()).ok_or_else(|| about(path, &"not a PEM certificate file"))
}

fn read_all(files: &TlsFiles) -> Result<Contents, String> {
    if let Some(supplied) = &files.supplied {
        return Ok(supplied.contents());
    }
    let read = |path: &Path| -> io::Result<Vec<u8>> {
        let (metadata, mut bytes) = (path.metadata()?, Vec::new());
        if !metadata.is_file() || metadata.len() > FILE_BYTES_MAX {
            return Err(io::Error::other("not a regular file of at most 4 MiB"));
        }
        File::open(path)?.take(FILE_BYTES_MAX).read_to_end(&mut bytes)?;
        Ok(bytes.strip_prefix("\u{feff}".as_bytes()).unwrap_or(&bytes).to_vec())
    };
    let [cert, key, ca] =
        [&files.cert, &files.key, &files.ca].map(|path| read(path).map_err(|error| about(path, &error)));
    Ok([cert?, key?, ca?])
}
