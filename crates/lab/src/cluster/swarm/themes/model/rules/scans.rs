//! `KEYS`, and whole iterations of the `SCAN` family. The client changes none of its keys meanwhile.

use super::*;
use crate::exemptions::Exemption;

/// A glob pattern, and what it means.
type Pattern = (&'static str, fn(&[u8]) -> bool);

const PATTERNS: [Pattern; 8] = [
    ("*", |_| true),
    ("*", |_| true),
    ("?", |name| name.len() == 1),
    ("1*", |name| name.starts_with(b"1")),
    ("*[1-3]", |name| matches!(name, [.., b'1'..=b'3'])),
    ("[^1a]*", |name| !matches!(name, [] | [b'1' | b'a', ..])),
    ("*2*?", |name| matches!(name, [before @ .., _] if before.contains(&b'2'))),
    ("\\1", |name| name == b"1"),
];

struct Scan {
    /// The words before the cursor, and those after it.
    command: String,
    options: String,
    has_pairs: bool,
    expected: Vec<Reply>,
    found: Vec<Reply>,
}

impl Scan {
    /// Completes the command for one page.
    fn ask(mut self, model: &mut Model, cursor: &str) -> Reply {
        model.phrase(&format!("{cursor} {}", self.options));
        model.then(move |model, reply| {
            let page = &reply.items()[1];
            self.found.extend(if self.has_pairs { page.paired() } else { page.items().to_vec() });
            if reply.bytes() == b"0" {
                model.mismatch = self.mismatch(model.may_relocate);
                return Err(Failure::Unsuitable);
            }
            model.phrase(&self.command);
            Ok(self.ask(model, &reply.string()))
        });
        array([Reply::Any, Reply::Any])
    }

    fn mismatch(self, may_relocate: bool) -> Option<String> {
        let Scan { command, options, expected, mut found, .. } = self;
        if Exemption::RepeatedByScan.applies(may_relocate && found.len() > expected.len()) {
            found.sort_by_key(Reply::string);
            found.dedup();
        }
        let expected = Reply::Unordered(expected);
        let found = Reply::Array(found);
        (!expected.accepts(&found, Dialect::default()))
            .then(|| format!("{command} {options} found {found:?} instead of {expected:?}"))
    }
}

pub(super) fn keys(model: &mut Model) -> Outcome {
    only_if(model.mode == Mode::Plain)?;
    let (pattern, matches) = model.random.pick(&PATTERNS);
    let stem = model.names[0].trim_end_matches('0').to_owned();
    let mut keys: Vec<Key> = (0..KEYS).filter(|key| model.store.has(*key)).collect();
    keys.retain(|key| model.names[*key].strip_prefix(&stem).is_some_and(|rest| matches(rest.as_bytes())));
    if model.keyword(&["KEYS", "SCAN", "SCAN"]) == "KEYS" {
        model.word(stem + pattern);
        return Ok(Reply::Unordered(keys.iter().map(|key| text(&model.names[*key])).collect()));
    }
    let count = model.random.pick(&[12, 40, 1_000]);
    let mut options = format!("MATCH {stem}{pattern} COUNT {count}");
    if model.chance(30) {
        let type_name = FAMILIES[model.family].type_name;
        options = format!("{options} TYPE {type_name}");
        keys.retain(|key| model.store.type_name(*key) == type_name);
    }
    let expected = keys.iter().map(|key| text(&model.names[*key])).collect();
    let scan = Scan { command: "SCAN".to_owned(), options, has_pairs: false, expected, found: Vec::new() };
    Ok(scan.ask(model, "0"))
}

pub(super) fn elements(model: &mut Model) -> Outcome {
    let (command, names_only) = match FAMILIES[model.family].type_name {
        "hash" => ("HSCAN", "NOVALUES"),
        "zset" => ("ZSCAN", "NOSCORES"),
        _ => ("SSCAN", ""),
    };
    let (_, key) = model.command(&[command]);
    let items: Vec<[Reply; 2]> = match (command, model.store.content(key)) {
        (_, None) => Vec::new(),
        ("HSCAN", Some(Content::Hash(hash))) => {
            hash.iter().map(|(field, (value, _))| [text(field), text(value)]).collect()
        }
        ("ZSCAN", Some(Content::SortedSet(set))) => {
            set.iter().map(|(member, score)| [text(member), Reply::Double(*score)]).collect()
        }
        ("SSCAN", Some(Content::Set(set))) => set.iter().map(|member| [text(member), Reply::Null]).collect(),
        _ => {
            model.word(0);
            return Err(WRONG_TYPE);
        }
    };
    let (pattern, matches) = model.random.pick(&PATTERNS);
    let has_pairs = command != "SSCAN" && model.chance(70);
    let options =
        format!("MATCH {pattern} COUNT {} {}", items.len() / 3 + 1, if has_pairs { "" } else { names_only });
    let matching = items.into_iter().filter(|[name, _]| matches(name.bytes()));
    let expected =
        matching.map(|[name, value]| if has_pairs { array([name, value]) } else { name }).collect();
    let command = format!("{command} {}", model.names[key]);
    Ok(Scan { command, options, has_pairs, expected, found: Vec::new() }.ask(model, "0"))
}
