//! Network addresses as people write them.

use std::net::{Ipv4Addr, Ipv6Addr};

/// Longest DNS name, bytes.
const NAME_BYTES_MAX: usize = 253;

/// Splits a list at commas, semicolons and white space. One with a login stays whole, or a piece of its password could pass for a host.
pub(crate) fn split_list(text: &str) -> impl Iterator<Item = &str> {
    let has_login = text.contains('@');
    text.split(move |c: char| !has_login && (matches!(c, ',' | ';' | '\u{feff}') || c.is_whitespace()))
        .filter(|item| !item.is_empty())
}

/// Host and port of `host:port`, `[IPv6]:port` or a `redis://` URL. The port may be 0.
///
/// # Errors
/// A sentence that names the cause. It never repeats credentials.
pub(crate) fn parse(text: &str) -> Result<(String, u16), String> {
    let address = without_scheme(text)?;
    let wrong = |cause: &str| format!("{text:?} is not of the form host:port: {cause}");
    let (name, port) = address
        .rsplit_once(':')
        .filter(|(_, port)| !port.is_empty() && !port.ends_with(']'))
        .ok_or_else(|| wrong("the port is missing"))?;
    // Without brackets, the last group is the port, as in `::1:7001`.
    if name.parse::<Ipv6Addr>().is_err() && address.parse::<Ipv6Addr>().is_ok() {
        return Err(wrong("write an IPv6 address in brackets, as in [::1]:7001"));
    }
    let port = port.parse().map_err(|_| wrong("the port must be a number up to 65535"))?;
    Ok((host(name).map_err(|cause| wrong(&cause))?, port))
}

/// A host name in lower case, or an IP address; IPv6 in brackets, so that `:port` can follow.
///
/// # Errors
/// A sentence that names the cause.
pub(crate) fn host(text: &str) -> Result<String, String> {
    let name = without_scheme(text)?;
    let unbracketed = name.strip_prefix('[').and_then(|rest| rest.strip_suffix(']')).unwrap_or(name);
    let (unscoped, scope) = unbracketed.split_at(unbracketed.find('%').unwrap_or(unbracketed.len()));
    if let Ok(address) = unscoped.parse::<Ipv6Addr>() {
        return Ok(format!("[{address}{scope}]"));
    }
    if name.is_empty() {
        return Err("the host is missing".to_owned());
    }
    if let Some(c) = name.chars().find(|c| !c.is_ascii_alphanumeric() && !matches!(c, '-' | '.' | '_')) {
        return Err(format!("a host name cannot contain {c:?}"));
    }
    if name.chars().all(|c| c.is_ascii_digit() || c == '.') {
        let address =
            ipv4(name).ok_or("an IPv4 address is four numbers from 0 to 255, without leading zeros")?;
        return Ok(address.to_string());
    }
    if name.len() > NAME_BYTES_MAX || name.starts_with(['.', '-']) || name.contains("..") {
        return Err("the host is not a valid DNS name".to_owned());
    }
    Ok(name.to_ascii_lowercase())
}

/// Also the short forms of loopback addresses, such as `127.1`. Any other short form is taken for a forgotten number.
fn ipv4(text: &str) -> Option<Ipv4Addr> {
    let short = || {
        let (network, host) =
            text.rsplit_once('.').filter(|(_, host)| text.starts_with("127.") && *host != "0")?;
        let zeros = ".0".repeat(3usize.checked_sub(network.split('.').count())?);
        format!("{network}{zeros}.{host}").parse().ok()
    };
    text.parse().ok().or_else(short)
}

fn without_scheme(text: &str) -> Result<&str, String> {
    let text = text.trim_matches(|c: char| c.is_whitespace() || matches!(c, '"' | '\'' | '\u{feff}'));
    if text.contains('@') {
        return Err("an address cannot contain a user or password: set KEYPACT_PASSWORD instead".to_owned());
    }
    match text.split_once("://") {
        None => Ok(text),
        Some((scheme, rest))
            if ["redis", "valkey", "tcp"].contains(&scheme.to_ascii_lowercase().as_str()) =>
        {
            Ok(rest.strip_suffix("/0").or_else(|| rest.strip_suffix('/')).unwrap_or(rest))
        }
        Some((scheme, _)) => Err(format!("the scheme {scheme:?} is not supported: write host:port")),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn common_spellings_are_understood() {
        let rows = [
            (" db1:7001\r", "db1"),
            ("\"LocalHost:7001\"", "localhost"),
            ("redis://127.0.0.1:7001/0", "127.0.0.1"),
            ("[0:0:0:0:0:0:0:1]:7001", "[::1]"),
            ("::1:7001", "[::1]"),
            ("127.1:7001", "127.0.0.1"),
            ("db-1.example.org.:7001", "db-1.example.org."),
        ];
        for (text, host) in rows {
            assert_eq!(parse(text), Ok((host.to_owned(), 7001)), "{text}");
        }
        assert_eq!(split_list("a:1, b:2;c:3\u{a0}d:4,\n").collect::<Vec<_>>(), ["a:1", "b:2", "c:3", "d:4"]);
    }

    #[test]
    fn errors_name_the_cause() {
        let rows = [
            ("db1", "port is missing"),
            ("[::1]", "port is missing"),
            (":7001", "host is missing"),
            ("2001:db8::1", "in brackets"),
            ("10.0.0.010:7001", "leading zeros"),
            ("db1:70001", "up to 65535"),
            ("127.0.0:7001", "four numbers"),
            ("192.168.1:7001", "four numbers"),
            ("db 1:7001", "cannot contain ' '"),
            ("rediss://db1:7001", "\"rediss\" is not supported"),
            ("redis://:hunter2@db1:7001", "user or password"),
        ];
        for (text, cause) in rows {
            let error = parse(text).unwrap_err();
            assert!(error.contains(cause) && !error.contains("hunter2"), "{text}: {error}");
        }
    }
}
