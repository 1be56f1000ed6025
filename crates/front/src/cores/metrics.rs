//! The metrics of all cores of a service, for one scrape of its admin port. Each series gets the label `core`.

use keypact_node::internal::sorted::{SortedMap, SortedSet};
use keypact_protocol::NodeId;

use super::{Message, own_core, send_to_siblings};
use crate::host::Host;

/// A sibling that has not answered after this long is left out, at the next tick.
const PATIENCE_NS: u64 = 500_000_000;

/// The OpenMetrics texts of the other cores, by their numbers.
pub type Texts = SortedMap<u8, String>;

struct Scrape {
    answer: Box<dyn FnOnce(Texts)>,
    texts: Texts,
    awaited: SortedSet<NodeId>,
    deadline_ns: u64,
}

/// The scrapes that wait for siblings. The admin port's limit on connections bounds their number.
#[derive(Default)]
pub struct Scrapes(SortedMap<u64, Scrape>);

/// Whether this node's admin port answers for a whole service.
pub fn covers_service(host: &Host) -> bool {
    own_core(&host.node).is_some_and(|core| core.is_first())
}

impl Scrapes {
    /// Asks the live siblings for their metrics. A batch must follow.
    pub fn start(&mut self, host: &mut Host, answer: Box<dyn FnOnce(Texts)>) {
        // It is random, so that an answer to an earlier process matches nothing.
        let id = host.platform.random_number();
        let awaited = send_to_siblings(host, &Message::AskMetrics { id }).into_iter().collect();
        let deadline_ns = host.platform.now_ns() + PATIENCE_NS;
        self.0.insert(id, Scrape { answer, texts: Texts::new(), awaited, deadline_ns });
        self.finish(host);
    }

    pub(crate) fn receive(&mut self, host: &Host, from: NodeId, id: u64, text: String) {
        let Some(scrape) = self.0.get_mut(&id) else { return };
        let was_awaited = scrape.awaited.remove(&from);
        if !was_awaited {
            return;
        }
        if let Some(core) = host.node.members().core_of(from) {
            scrape.texts.insert(core.number, text);
        }
        self.finish(host);
    }

    /// Answers the scrapes that wait for no sibling any more.
    pub(super) fn finish(&mut self, host: &Host) {
        let now_ns = host.platform.now_ns();
        let is_done =
            |_: &u64, scrape: &mut Scrape| scrape.awaited.is_empty() || now_ns >= scrape.deadline_ns;
        for (_, scrape) in self.0.extract_if(.., is_done) {
            (scrape.answer)(scrape.texts);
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
