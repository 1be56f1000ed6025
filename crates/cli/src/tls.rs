//! TLS for the command line's connections to Keypact and Redis.

use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use keypact_server::TlsFiles;
use rustls::client::WebPkiServerVerifier;
use rustls::client::danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier};
use rustls::crypto::{WebPkiSupportedAlgorithms, verify_tls13_signature_with_raw_key};
use rustls::pki_types::pem::PemObject;
use rustls::pki_types::{CertificateDer, PrivateKeyDer, ServerName, SubjectPublicKeyInfoDer, UnixTime};
use rustls::sign::{CertifiedKey, SingleCertAndKey};
use rustls::{
    CertificateError, ClientConfig, DigitallySignedStruct, Error, InconsistentKeys, OtherError,
    RootCertStore, SignatureScheme,
};

use crate::failure::Failure;
use crate::input::key_file::KeyFile;

/// Where Debian, Red Hat and macOS keep their trusted certificates.
const SYSTEM_ROOTS: [&str; 3] =
    ["/etc/ssl/certs/ca-certificates.crt", "/etc/pki/tls/certs/ca-bundle.crt", "/etc/ssl/cert.pem"];
const PIN: &str = "to trust exactly this certificate, pass a copy of it as the CA file";

/// Trusts the certificates in `ca`, or else the system's. `identity` is a client certificate and its key.
pub(crate) fn tls_config(
    ca: Option<&Path>,
    identity: Option<(&Path, &Path)>,
) -> Result<Arc<ClientConfig>, Failure> {
    tls_config_from(ca, identity, &KeyFile::read)
}

/// With this, a node connects to the client ports of the others. A core uses what its supervisor has read.
pub(crate) fn node_tls_config(files: &TlsFiles) -> Result<Arc<ClientConfig>, Failure> {
    let read = |path: &Path| match files.supplied_content(path) {
        Some(content) => Ok(KeyFile(content)),
        None => KeyFile::read(path),
    };
    tls_config_from(Some(&files.ca), Some((&files.cert, &files.key)), &read)
}

fn tls_config_from(
    ca: Option<&Path>,
    identity: Option<(&Path, &Path)>,
    read: &dyn Fn(&Path) -> Result<KeyFile, Failure>,
) -> Result<Arc<ClientConfig>, Failure> {
    let ca = ca
        .map(Path::to_owned)
        .or_else(|| std::env::var_os("SSL_CERT_FILE").map(PathBuf::from))
        .or_else(|| SYSTEM_ROOTS.iter().map(PathBuf::from).find(|path| path.exists()))
        .ok_or_else(|| Failure::cannot("this system has no trusted certificates: pass a CA file"))?;
    #[allow(deprecated, reason = "ring has no post-quantum key exchange, but builds with a C compiler alone")]
    let provider = Arc::new(rustls::crypto::ring::default_provider());
    let (trusted, mut roots) = (certificates(&ca, &read(&ca)?)?, RootCertStore::empty());
    roots.add_parsable_certificates(trusted.iter().cloned());
    let chains = WebPkiServerVerifier::builder_with_provider(roots.into(), Arc::clone(&provider))
        .build()
        .map_err(|_| Failure::cannot(format!("{} contains no well-formed certificate", ca.display())))?;
    let verifier = Verifier { chains, trusted, algorithms: provider.signature_verification_algorithms };
    let builder = ClientConfig::builder_with_provider(Arc::clone(&provider))
        .with_safe_default_protocol_versions()
        .map_err(Failure::cannot)?
        .dangerous()
        .with_custom_certificate_verifier(Arc::new(verifier));
    let Some((cert, key)) = identity else { return Ok(Arc::new(builder.with_no_client_auth())) };
    // The parser's errors can quote the key.
    let private = PrivateKeyDer::from_pem_slice(read(key)?.ascii_text().as_bytes())
        .ok()
        .and_then(|private| provider.key_provider.load_private_key(private).ok())
        .ok_or_else(|| {
            Failure::cannot(format!(
                "cannot read an unencrypted RSA, ECDSA or Ed25519 key from {}",
                key.display()
            ))
        })?;
    let certified = CertifiedKey::new(certificates(cert, &read(cert)?)?, private);
    // Any other error means that rustls cannot parse the certificate, which the server may still accept.
    if certified.keys_match() == Err(InconsistentKeys::KeyMismatch.into()) {
        return Err(Failure::cannot(format!("{} is not the key of {}", key.display(), cert.display())));
    }
    Ok(Arc::new(builder.with_client_cert_resolver(Arc::new(SingleCertAndKey::from(certified)))))
}

fn certificates(path: &Path, file: &KeyFile) -> Result<Vec<CertificateDer<'static>>, Failure> {
    let pem = file.ascii_text();
    let found = CertificateDer::pem_slice_iter(pem.as_bytes()).collect::<Result<Vec<_>, _>>();
    let found = found.ok().filter(|found| !found.is_empty());
    found.ok_or_else(|| Failure::cannot(format!("{} contains no PEM certificate", path.display())))
}

/// Accepts a chain to a trusted certificate, or a *pinned* certificate: one that is itself in the trusted file.
///
/// WebPKI refuses most self-signed certificates, because they are marked as authorities, lack a subject alternative name or
/// have X.509 version 1. None of that matters once the server has proved that it holds the key of a pinned one.
#[derive(Debug)]
struct Verifier {
    chains: Arc<WebPkiServerVerifier>,
    trusted: Vec<CertificateDer<'static>>,
    algorithms: WebPkiSupportedAlgorithms,
}

impl ServerCertVerifier for Verifier {
    fn verify_server_cert(
        &self,
        end_entity: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        server_name: &ServerName<'_>,
        ocsp_response: &[u8],
        now: UnixTime,
    ) -> Result<ServerCertVerified, Error> {
        use CertificateError::{Expired, ExpiredContext, NotValidYet, NotValidYetContext};
        let refusal = match self.chains.verify_server_cert(
            end_entity,
            intermediates,
            server_name,
            ocsp_response,
            now,
        ) {
            Err(Error::InvalidCertificate(refusal)) => refusal,
            other => return other,
        };
        let reason = match refusal {
            Expired | ExpiredContext { .. } => "has expired: renew it".to_owned(),
            NotValidYet | NotValidYetContext { .. } => {
                "is not valid yet: check this machine's clock".to_owned()
            }
            _ if self.trusted.iter().any(|pinned| pinned == end_entity) => {
                return Ok(ServerCertVerified::assertion());
            }
            refusal => format!("{}; {PIN}", describe(&refusal, server_name)),
        };
        let message = io::Error::other(format!("the server's certificate {reason}"));
        Err(Error::Other(OtherError(Arc::new(message))))
    }

    fn verify_tls12_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signed: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        let key = public_key(certificate)?;
        let key = webpki::RawPublicKeyEntity::try_from(&key).map_err(|_| CertificateError::BadEncoding)?;
        // A scheme of TLS 1.2 does not name the curve, so it stands for several algorithms.
        let schemes = self.algorithms.mapping.iter().filter(|(scheme, _)| *scheme == signed.scheme);
        let mut algorithms = schemes.flat_map(|(_, algorithms)| *algorithms);
        if algorithms.any(|algorithm| key.verify_signature(*algorithm, message, signed.signature()).is_ok()) {
            Ok(HandshakeSignatureValid::assertion())
        } else {
            Err(CertificateError::BadSignature.into())
        }
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signed: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        verify_tls13_signature_with_raw_key(message, &public_key(certificate)?, signed, &self.algorithms)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        self.algorithms.supported_schemes()
    }
}

/// Only the parser of trust anchors reads certificates of version 1.
fn public_key(certificate: &CertificateDer<'_>) -> Result<SubjectPublicKeyInfoDer<'static>, Error> {
    let anchor = webpki::anchor_from_trusted_cert(certificate).map_err(|_| CertificateError::BadEncoding)?;
    Ok(webpki::spki_for_anchor(&anchor))
}

/// Completes "the server's certificate ...".
fn describe(refusal: &CertificateError, server_name: &ServerName<'_>) -> String {
    let detail = match refusal {
        CertificateError::Other(OtherError(cause)) => cause.downcast_ref::<webpki::Error>(),
        _ => None,
    };
    match (refusal, detail) {
        (CertificateError::UnknownIssuer | CertificateError::BadSignature, _) => {
            "is not signed by a trusted authority: pass that authority's certificate as the CA file"
                .to_owned()
        }
        (CertificateError::NotValidForName | CertificateError::NotValidForNameContext { .. }, _) => {
            format!("does not list {} as a subject alternative name", server_name.to_str())
        }
        (CertificateError::InvalidPurpose | CertificateError::InvalidPurposeContext { .. }, _) => {
            "does not allow server authentication".to_owned()
        }
        (CertificateError::BadEncoding, _) => "is malformed".to_owned(),
        (_, Some(webpki::Error::UnsupportedCertVersion)) => {
            "has X.509 version 1, which cannot list host names: reissue it with a subject alternative name"
                .to_owned()
        }
        (_, Some(webpki::Error::CaUsedAsEndEntity)) => "is self-signed, or that of an authority".to_owned(),
        (_, Some(other)) => format!("cannot be verified ({other})"),
        (_, None) => "has an unsupported signature algorithm or extension".to_owned(),
    }
}
