//! Where etcd is, and how to authenticate to it.

use std::fmt;
use std::path::PathBuf;
use std::str::FromStr;

use tonic::transport::Uri;

const DEFAULT_PORT: u16 = 2379;
const DEFAULT_PREFIX: &str = "keypact";
const URL_BYTES_MAX: usize = 2_048;

/// An etcd cluster. Its text form is `etcd://HOST[:PORT][,HOST[:PORT]...][/PREFIX]`, or `etcds://` for TLS, and holds no credentials.
#[derive(Clone, PartialEq, Eq)]
pub struct Config {
    endpoints: Vec<String>,
    prefix: String,
    requires_tls: bool,
    /// A user's name and password.
    pub login: Option<(String, String)>,
    /// The PEM file of the authority that signed etcd's certificates. Turns TLS on.
    pub ca: Option<PathBuf>,
    /// The PEM files of a client certificate and its key.
    pub identity: Option<(PathBuf, PathBuf)>,
}

impl Config {
    /// The members' addresses, as `HOST:PORT`. There is at least one.
    #[must_use]
    pub fn endpoints(&self) -> &[String] {
        &self.endpoints
    }

    /// The start of all keys, with a leading slash and no trailing one.
    #[must_use]
    pub fn prefix(&self) -> &str {
        &self.prefix
    }

    /// Whether TLS is asked for without an authority to verify etcd by.
    #[must_use]
    pub fn lacks_ca(&self) -> bool {
        self.ca.is_none() && (self.requires_tls || self.identity.is_some())
    }
}

impl FromStr for Config {
    type Err = String;

    /// An error never quotes the text, which may hold a password.
    fn from_str(url: &str) -> Result<Config, String> {
        let malformed =
            || "expected etcd://HOST:PORT[,HOST:PORT...][/PREFIX], or etcds:// for TLS".to_owned();
        let (scheme, rest) = url.trim().split_once("://").ok_or_else(malformed)?;
        let requires_tls = scheme.eq_ignore_ascii_case("etcds");
        if url.len() > URL_BYTES_MAX || !(requires_tls || scheme.eq_ignore_ascii_case("etcd")) {
            return Err(malformed());
        }
        if rest.contains('@') {
            return Err(
                "the URL is logged, so it cannot hold credentials; use catalog_user and catalog_password"
                    .to_owned(),
            );
        }
        let (hosts, prefix) = rest.split_once('/').unwrap_or((rest, ""));
        let endpoints = hosts.split(',').map(endpoint).collect::<Option<_>>().ok_or_else(malformed)?;
        let prefix =
            Some(prefix.trim_matches('/')).filter(|prefix| !prefix.is_empty()).unwrap_or(DEFAULT_PREFIX);
        if !prefix.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"_-./".contains(&byte)) {
            return Err("the key prefix may hold ASCII letters, digits, '_', '-', '.' and '/'".to_owned());
        }
        Ok(Config {
            endpoints,
            prefix: format!("/{prefix}"),
            requires_tls,
            login: None,
            ca: None,
            identity: None,
        })
    }
}

fn endpoint(text: &str) -> Option<String> {
    let text = text.trim();
    let uri: Uri = format!("http://{text}").parse().ok()?;
    let host = uri.host().filter(|host| !host.is_empty())?;
    let port = match text.strip_prefix(host)? {
        "" => DEFAULT_PORT,
        port => port.strip_prefix(':')?.parse().ok().filter(|port| *port > 0)?,
    };
    Some(format!("{host}:{port}"))
}

impl fmt::Display for Config {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let scheme = if self.requires_tls { "etcds" } else { "etcd" };
        write!(f, "{scheme}://{}{}", self.endpoints.join(","), self.prefix)
    }
}

impl fmt::Debug for Config {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Display::fmt(self, f)
    }
}

#[cfg(test)]
mod tests {
    use super::Config;

    #[test]
    fn urls_get_a_default_port_and_prefix() {
        for (url, canonical) in [
            ("etcd://a", "etcd://a:2379/keypact"),
            (" ETCDS://a:1, [::1]:2/x/y/\n", "etcds://a:1,[::1]:2/x/y"),
        ] {
            assert_eq!(url.parse::<Config>().unwrap().to_string(), canonical);
        }
    }

    #[test]
    fn malformed_urls_are_refused_without_being_quoted() {
        let tails = ["", "a:", "a:0", "a:70000", "a,,b", "a?x", "a/x y", "a,etcd://b", "me:hunter2@a"];
        let urls = tails.map(|tail| format!("etcd://{tail}"));
        for url in urls.iter().map(String::as_str).chain(["a:2379", "http://a:2379"]) {
            assert!(!url.parse::<Config>().expect_err(url).contains("hunter2"));
        }
    }
}
