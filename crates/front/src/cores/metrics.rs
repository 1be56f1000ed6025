//! The metrics of all cores of a service, for one scrape of its admin port. Each series gets the label `core`.

use keypact_node::internal::sorted::SortedMap;
use keypact_protocol::NodeId;

use super::survey::Surveys;
use super::{Message, live_siblings, own_core};
use crate::host::Host;

/// A sibling that has not answered after this long is left out, at the next tick.
const PATIENCE_NS: u64 = 500_000_000;

/// The OpenMetrics texts of the other cores, by their numbers.
pub type Texts = SortedMap<u8, String>;

/// The scrapes that wait for siblings.
#[derive(Default)]
pub struct Scrapes(Surveys<Box<dyn FnOnce(Texts)>>);

/// Whether this node's admin port answers for a whole service.
pub fn covers_service(host: &Host) -> bool {
    own_core(&host.node).is_some_and(|core| core.is_first())
}

impl Scrapes {
    /// Asks the live siblings for their metrics. A batch must follow.
    pub fn start(&mut self, host: &mut Host, answer: Box<dyn FnOnce(Texts)>) {
        let siblings = live_siblings(host);
        self.0.start(host, siblings, |id| Message::AskMetrics { id }, PATIENCE_NS, answer);
        self.finish(host);
    }

    pub(crate) fn receive(&mut self, host: &Host, from: NodeId, id: u64, text: &str) {
        self.0.receive(from, id, text.as_bytes(), true);
        self.finish(host);
    }

    /// Answers the scrapes that wait for no sibling any more.
    pub(super) fn finish(&mut self, host: &Host) {
        let members = host.node.members();
        let numbered = |(core, text)| Some((members.core_of(core)?.number, String::from_utf8(text).ok()?));
        for (_, survey) in self.0.take_finished(host) {
            (survey.waiter)(survey.answers.into_iter().filter_map(numbered).collect());
        }
    }
}

/// Joins the texts of several cores. OpenMetrics wants each family described once, with all of its series together.
pub fn merge(texts: &Texts) -> String {
    #[derive(Default)]
    struct Family {
        /// The core whose description is kept.
        described_by: Option<u8>,
        lines: String,
    }
    let mut families = SortedMap::<&str, Family>::new();
    for (&core, text) in texts {
        let mut name = "";
        for line in text.lines().filter(|line| *line != "# EOF") {
            let description = line.strip_prefix("# ");
            name = description.and_then(|text| text.split(' ').nth(1)).unwrap_or(name);
            let family = families.entry(name).or_default();
            if description.is_none() {
                family.lines += &with_core(line, core);
            } else if family.described_by.is_none_or(|first| first == core) {
                family.described_by = Some(core);
                family.lines.extend([line, "\n"]);
            }
        }
    }
    families.into_values().map(|family| family.lines).chain(["# EOF\n".to_owned()]).collect()
}

fn with_core(series: &str, core: u8) -> String {
    let (name, rest) = series.split_at(series.find(['{', ' ']).unwrap_or(series.len()));
    match rest.strip_prefix('{') {
        Some(labels) if !labels.starts_with('}') => format!("{name}{{core=\"{core}\",{labels}\n"),
        _ => format!("{name}{{core=\"{core}\"}}{}\n", rest.trim_start_matches("{}")),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_family_is_described_once_and_has_the_series_of_all_cores() {
        let first = "# HELP b B.\n# TYPE b counter\nb_total{code=\"a {b\"} 1\n# EOF\n";
        let second = "# HELP a A.\n# TYPE a gauge\na 2\n# HELP b B.\n# TYPE b counter\nb_total{} 3\n# EOF\n";
        let merged = merge(&[(1, first.to_owned()), (2, second.to_owned())].into());
        let expected = [
            "# HELP a A.\n# TYPE a gauge\na{core=\"2\"} 2\n",
            "# HELP b B.\n# TYPE b counter\nb_total{core=\"1\",code=\"a {b\"} 1\nb_total{core=\"2\"} 3\n",
            "# EOF\n",
        ];
        assert_eq!(merged, expected.concat());
    }
}
