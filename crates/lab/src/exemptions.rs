//! Everything that a check of whole nodes excuses, each with the sentence of the manual that allows it.
//!
//! An exemption weakens a promise to users, so a check may make no other exception. Call [`Exemption::applies`] last, when the check would
//! otherwise fail, so that the counter tells how often the exemption was needed.

use std::cell::RefCell;

use keypact_simulator::Counters;

/// One row of the table of exemptions.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
#[non_exhaustive]
pub struct ExemptionInfo {
    /// The exemption's name.
    pub name: &'static str,
    /// The counter of its uses.
    pub counter: &'static str,
    /// The page that grants it, relative to `docs`.
    pub page: &'static str,
    /// The words that grant it, in Markdown.
    pub sentence: &'static str,
}

macro_rules! exemptions {
    ($($variant:ident, $name:literal, $page:literal, $sentence:literal;)*) => {
        #[derive(Clone, Copy, PartialEq, Eq, Debug)]
        pub(crate) enum Exemption {
            $($variant,)*
        }

        const TABLE: &[ExemptionInfo] = &[$(ExemptionInfo {
            name: $name,
            counter: concat!("exempt:", $name),
            page: $page,
            sentence: $sentence,
        },)*];
    };
}

exemptions! {
    // Errors.
    Refused, "refused", "reference/errors.md",
        "After `TRYAGAIN` or `CLUSTERDOWN`, nothing has changed.";
    Uncertain, "uncertain", "reference/errors.md",
        "After `UNCERTAIN`, or a connection that closed without a reply, a write may have been applied.";

    // Commands and connections.
    FullPartition, "full-partition", "build/transactions.md",
        "A partition that would grow is full.";

    // Availability and recovery.
}

thread_local! {
    /// A seed runs on one thread from start to end.
    static USES: RefCell<Counters> = RefCell::default();
}

impl Exemption {
    /// Returns `condition`, and counts a use if it holds.
    pub(crate) fn applies(self, condition: bool) -> bool {
        if condition {
            USES.with_borrow_mut(|uses| uses.add(TABLE[self as usize].counter, 1));
        }
        condition
    }
}

/// Lists all exemptions.
pub fn exemptions() -> impl Iterator<Item = ExemptionInfo> {
    TABLE.iter().copied()
}

/// Returns the uses on this thread since the last call.
pub(crate) fn take_uses() -> Counters {
    USES.take()
}

#[cfg(test)]
mod tests {
    use std::path::Path;

    use super::*;

    #[test]
    fn each_sentence_stands_in_a_page_for_users() {
        let docs = Path::new(env!("CARGO_MANIFEST_DIR")).join("../../docs");
        for ExemptionInfo { name, page, sentence, .. } in exemptions() {
            let parts = ["start/", "build/", "operate/", "reference/"];
            assert!(parts.iter().any(|part| page.starts_with(part)), "{name}: {page} is not for users");
            let text = std::fs::read_to_string(docs.join(page)).unwrap();
            let text = text.split_whitespace().collect::<Vec<_>>().join(" ");
            assert!(text.contains(sentence), "{name}: {page} does not say {sentence:?}");
            assert_eq!(exemptions().filter(|other| other.name == name).count(), 1, "{name}");
        }
    }

    #[test]
    fn a_use_is_counted_once_if_its_condition_holds() {
        assert!(Exemption::Uncertain.applies(true));
        assert!(!Exemption::Refused.applies(false));
        assert_eq!(take_uses().iter().collect::<Vec<_>>(), [("exempt:uncertain", 1)]);
        assert_eq!(take_uses(), Counters::default());
    }
}
