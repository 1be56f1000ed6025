//! Warns before a node's TLS certificates expire. Its clients and its peers see the same one.

use super::{Case, Fields, Report};

const MINUTE_MS: u64 = 60_000;
const WARNING_MS: u64 = 14 * 24 * 60 * MINUTE_MS;

/// When the certificates that a node has loaded expire, in Unix seconds. Both are `None` without TLS.
#[derive(Clone, Copy, Debug, Default)]
pub struct CertificateEnds {
    /// The first of its own chain.
    pub own: Option<u64>,
    /// The authority that has signed that chain.
    pub authority: Option<u64>,
}

impl CertificateEnds {
    /// `wall_ms` is the node's own Unix time, by which its TLS library judges too.
    pub fn reports(self, wall_ms: u64) -> Vec<Report> {
        let own = report(self.own, wall_ms, Case::CertificateExpiring, Case::CertificateExpired);
        let authority = report(self.authority, wall_ms, Case::AuthorityExpiring, Case::AuthorityExpired);
        own.into_iter().chain(authority).collect()
    }
}

fn report(end_seconds: Option<u64>, wall_ms: u64, expiring: Case, expired: Case) -> Option<Report> {
    let left_ms = end_seconds?.saturating_mul(1_000).saturating_sub(wall_ms);
    if left_ms >= WARNING_MS {
        return None;
    }
    let case = if left_ms == 0 { expired } else { expiring };
    // An observation is sent whenever it changes.
    let whole_minutes_ms = left_ms - left_ms % MINUTE_MS;
    Some(Report::of_node(case, Fields::measured(whole_minutes_ms, WARNING_MS)))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_certificate_is_reported_from_fourteen_days_before_its_end() {
        const DAY: u64 = 86_400;
        let now = 100 * DAY;
        for (own, authority, expected) in [
            (None, None, vec![]),
            (Some(now + 14 * DAY), Some(u64::MAX), vec![]),
            (Some(now + 3 * DAY + 59), None, vec![(Case::CertificateExpiring, 3 * DAY * 1_000)]),
            (Some(now + 99 * DAY), Some(now + 1), vec![(Case::AuthorityExpiring, 0)]),
            (Some(now), Some(0), vec![(Case::CertificateExpired, 0), (Case::AuthorityExpired, 0)]),
        ] {
            let reports = CertificateEnds { own, authority }.reports(now * 1_000);
            let found: Vec<_> =
                reports.iter().map(|it| (it.case().unwrap(), it.fields.value.unwrap())).collect();
            assert_eq!(found, expected, "{own:?} and {authority:?}");
        }
    }
}
