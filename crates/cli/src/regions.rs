//! The regions that `init`, `up`, `demo` and `node add` give to nodes.

use keypact_node::internal::check_region_name;
use serde::{Deserialize, Serialize};

use crate::failure::Failure;
use crate::output::{counted, say, table};
use crate::probe::Gateway;

/// The round trip between the regions of a local cluster, unless another is asked for.
pub(crate) const LOCAL_RTT_MS: u16 = 80;

/// A region's name from the command line.
pub(crate) fn parse_name(text: &str) -> Result<String, &'static str> {
    check_region_name(text.trim()).map(|()| text.trim().to_owned())
}

/// A node's settings `region` and `edge`.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Site {
    pub(crate) region: Option<String>,
    pub(crate) edge: bool,
}

impl Site {
    /// A configuration file with these settings.
    pub(crate) fn configure(&self, text: &str) -> String {
        let Some(region) = self.region.as_deref() else { return text.to_owned() };
        with_setting(&with_setting(text, "region", region.into()), "edge", self.edge.into())
    }

    /// The column `alive`. An edge node that does not answer is no fault.
    pub(crate) fn liveness(&self, is_alive: bool) -> &'static str {
        match (is_alive, self.edge) {
            (true, _) => "yes",
            (false, true) => "absent",
            (false, false) => "no",
        }
    }
}

/// A table of nodes, with a last column `region` if any has one.
pub(crate) fn node_table<'a>(
    header: &[&str],
    numeric: &[&str],
    mut rows: Vec<Vec<String>>,
    sites: impl Iterator<Item = &'a Site> + Clone,
) -> String {
    let mut header = header.to_vec();
    if sites.clone().any(|site| site.region.is_some()) {
        header.push("region");
        for (row, Site { region, edge }) in rows.iter_mut().zip(sites) {
            row.push(format!("{}{}", region.as_deref().unwrap_or("-"), if *edge { " (edge)" } else { "" }));
        }
    }
    table(&header, numeric, &rows)
}

/// Prints the table that follows that of the nodes, if there are gateways.
pub(crate) fn say_gateways(gateways: &[Gateway]) {
    let row = |Gateway { id, resp, alive, .. }: &Gateway| {
        vec![id.to_string(), resp.clone(), if *alive { "yes" } else { "absent" }.to_owned()]
    };
    let rows: Vec<_> = gateways.iter().map(row).collect();
    if !rows.is_empty() {
        say(format!("\n{}", table(&["gateway", "RESP", "alive"], &["gateway"], &rows)));
    }
}

/// Sets a top-level key in place of its value, or else of its commented example.
pub(crate) fn with_setting(text: &str, key: &str, value: toml::Value) -> String {
    let (mut lines, setting): (Vec<&str>, _) = (text.lines().collect(), format!("{key} = {value}"));
    let find = |name: &str| {
        let mut top_level = lines.iter().take_while(|line| !line.starts_with('['));
        top_level.position(|line| line.split_once('=').is_some_and(|(left, _)| left.trim() == name))
    };
    match find(key).or_else(|| find(&format!("# {key}"))) {
        Some(at) => lines[at] = &setting,
        None => lines.insert(0, &setting),
    }
    lines.join("\n") + "\n"
}

/// The regions of a new cluster. Its nodes take the names in turn.
#[derive(Clone, Copy, Default)]
pub(crate) struct Spread<'a> {
    pub(crate) names: &'a [String],
    /// The simulated round trip between them; 0 for none.
    pub(crate) rtt_ms: u16,
}

impl Spread<'_> {
    pub(crate) fn check(&self, nodes: usize) -> Result<(), Failure> {
        if self.names.len() > nodes {
            return Err(Failure::cannot(format!(
                "--regions has {} for {}",
                counted(self.names.len(), "name"),
                counted(nodes, "node")
            )));
        }
        Ok(())
    }

    /// Nodes are counted from 0.
    pub(crate) fn site(&self, index: usize) -> Site {
        Site { region: self.names.iter().cycle().nth(index).cloned(), edge: false }
    }

    /// A node's configuration file with its share of these settings.
    pub(crate) fn configure(&self, index: usize, text: &str) -> String {
        let text = self.site(index).configure(text);
        if self.names.is_empty() || self.rtt_ms == 0 {
            return text;
        }
        with_setting(&text, "simulated_rtt_ms", i64::from(self.rtt_ms).into())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_setting_is_written_once_and_at_the_top_level() {
        let rows = [
            ("id = 1\n# edge = false\n", "id = 1\nedge = true\n"),
            ("# edge = false\nedge=false\n", "# edge = false\nedge = true\n"),
            ("[limits]\n# edge = false", "edge = true\n[limits]\n# edge = false\n"),
        ];
        for (before, after) in rows {
            assert_eq!(with_setting(before, "edge", true.into()), after);
        }
    }
}
