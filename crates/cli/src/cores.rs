//! Where the cores of a service keep their data and listen, as follows from the service's settings.
//!
//! ```text
//!            data          clients  peers  admin HTTP
//! shared                   7001            7201, at core 1
//! core 1     DIR           7301     7101
//! core 2     DIR/core-2    7601     7701   7801
//! core 3     DIR/core-3    7901     8001   8101
//! ```
//! Core 1 is the node that ran before the service had others, so it keeps its directory and its addresses as a member.

use std::path::{Path, PathBuf};

use keypact_node::Member;
use keypact_node::internal::{CORE_PORT_STRIDE, CORES_MAX, Core, core_address};
use keypact_storage::Replacement;

use crate::config::Config;
use crate::failure::Failure;

/// The data directory of a core of the service in `service`.
pub(crate) fn directory(service: &Path, number: u8) -> PathBuf {
    if number == 1 { service.to_owned() } else { service.join(format!("core-{number}")) }
}

/// The numbers of the cores after the first that have a node in the service's directory.
pub(crate) fn stored(service: &Path) -> Vec<u8> {
    (2..=CORES_MAX).filter(|number| Replacement::applies_to(&directory(service, *number))).collect()
}

fn shifted(address: &str, number: u8) -> Result<String, Failure> {
    core_address(address, number).ok_or_else(|| {
        let distance = CORE_PORT_STRIDE * u16::from(number);
        Failure::cannot(format!(
            "core {number} needs the port {distance} above {address}, and there is none: lower `cores` or the port"
        ))
    })
}

/// The addresses at which each core of a service listens for itself. They have the first core's id.
pub(crate) fn members(first: &Member, count: u8) -> Result<Vec<Member>, Failure> {
    let member = |number: u8| {
        let resp = shifted(&first.resp, number)?;
        if number == 1 {
            return Ok(Member { resp, ..first.clone() });
        }
        Ok(Member {
            resp,
            peer: shifted(&first.peer, number)?,
            http: shifted(&first.http, number)?,
            ..*first
        })
    };
    (1..=count).map(member).collect()
}

/// Turns the settings of a service into those of one of its cores. `first` is the first core as a member.
pub(crate) fn configure(config: &mut Config, first: &Member, number: u8, count: u8) -> Result<(), Failure> {
    let Config { id, settings, options, first_start, .. } = config;
    let bind = &mut settings.bind;
    let shared = bind.resp.take().unwrap_or_else(|| first.resp.clone());
    bind.resp = Some(shifted(&shared, number)?);
    options.shared_client_address = (number <= count).then_some(shared);
    options.location = options.location.clone().with_core(Some(Core::new(number, count, &first.resp)));
    if number == 1 {
        return Ok(());
    }
    bind.peer = Some(shifted(bind.peer.as_ref().unwrap_or(&first.peer), number)?);
    bind.http = Some(shifted(bind.http.as_ref().unwrap_or(&first.http), number)?);
    settings.folder = directory(&settings.folder, number);
    *id = None;
    // The first core alone answers on the Sentinel port.
    options.sentinel.address = None;
    options.sentinel.password = None;
    options.sentinel.announced_address = None;
    first_start.advertise = Some(shifted(&first.resp, number)?);
    first_start.join = vec![shifted(&first.resp, 1)?];
    first_start.bootstrap = false;
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::ports;

    #[test]
    fn no_two_cores_share_a_port_even_if_their_services_have_consecutive_ones() {
        let services = ports::members("127.0.0.1", 7001, ports::NODES_MAX).unwrap();
        let cores: Vec<Member> = services.iter().flat_map(|it| members(it, CORES_MAX).unwrap()).collect();
        ports::check_distinct(&cores).unwrap();
        assert!(cores.iter().all(|core| services.iter().all(|service| service.resp != core.resp)));
        let error = members(&ports::member("db1", 65_000, 1), 2).unwrap_err();
        assert!(error.text.starts_with("core 2 needs the port 600 above db1:65000"), "{}", error.text);
    }
}
