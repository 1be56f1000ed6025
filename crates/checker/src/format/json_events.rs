//! The events of a JSON history, as programs and people write them.
//!
//! Events are objects, one after the other or in an array, on any number of lines. Between them, `#`, `//` and `;` start
//! a comment that runs to the end of the line. Field names and the values of `type` and `op` may have any case.

use serde_json::{Deserializer, Map, Value as Json};

use crate::error::{HistoryError, Problem};

/// Fields whose values are keywords.
const KEYWORD_FIELDS: [&str; 3] = ["type", "op", "f"];

/// One object of a history.
pub(crate) struct JsonEvent<'a> {
    /// With names and keywords in lower case.
    pub(crate) fields: Map<String, Json>,
    /// The line on which the object starts, from 1.
    pub(crate) line: u32,
    text: &'a str,
    span: std::ops::Range<usize>,
}

impl JsonEvent<'_> {
    /// An error at the name of `field`, or else at the start of the object.
    pub(crate) fn error(&self, field: Option<&str>, problem: Problem) -> HistoryError {
        let object = self.text[self.span.clone()].to_ascii_lowercase();
        let within = field.and_then(|field| object.find(&format!("\"{field}\"")));
        error_at(self.text, self.span.start + within.unwrap_or(0), problem)
    }

    /// Fields outside `known` are ignored, except one that looks like a misspelling of a known field that is absent: ignoring
    /// that could change the verdict.
    pub(crate) fn check_spelling(&self, known: &[&str]) -> Result<(), HistoryError> {
        let absent = || known.iter().filter(|name| name.len() > 2 && !self.fields.contains_key(**name));
        let is_misspelt = |name: &&String| {
            !known.contains(&name.as_str())
                && absent().any(|known| is_one_edit_apart(name.as_bytes(), known.as_bytes()))
        };
        match self.fields.keys().find(is_misspelt) {
            Some(name) => Err(self.error(Some(name), Problem::UnknownField(name.clone()))),
            None => Ok(()),
        }
    }
}

/// Whether one insertion, deletion, substitution or transposition turns `a` into `b`.
fn is_one_edit_apart(a: &[u8], b: &[u8]) -> bool {
    let common = a.iter().zip(b).take_while(|(a, b)| a == b).count();
    match (&a[common..], &b[common..]) {
        ([p, q, a @ ..], [r, s, b @ ..]) if (p, q, a) == (s, r, b) => true,
        (a, b) => a.get(1..) == Some(b) || b.get(1..) == Some(a) || a.get(1..) == b.get(1..),
    }
}

fn error_at(text: &str, offset: usize, problem: Problem) -> HistoryError {
    let before = &text[..text.floor_char_boundary(offset)];
    let column = before.rsplit('\n').next().unwrap_or_default().chars().count();
    HistoryError::at(before.matches('\n').count() as u32 + 1, column as u32 + 1, problem)
}

/// Skips white space, commas and comments.
fn skip_filler(mut text: &str) -> &str {
    loop {
        text = text.trim_start_matches(|c: char| c.is_whitespace() || c == ',' || c == '\u{feff}');
        if !text.starts_with(['#', ';']) && !text.starts_with("//") {
            return text;
        }
        text = text.split_once('\n').map_or("", |(_, rest)| rest);
    }
}

/// Whether the first event is a JSON object.
pub(super) fn is_json(text: &str) -> bool {
    let text = skip_filler(text);
    let text = text.strip_prefix('[').map_or(text, skip_filler);
    text.strip_prefix('{').is_some_and(|fields| fields.trim_start().starts_with(['"', '}']))
}

/// Calls `visit` for each event in order. O(n).
///
/// # Errors
/// The first place that is malformed, or the first error of `visit`.
pub(crate) fn for_each_event(
    text: &str,
    mut visit: impl FnMut(JsonEvent<'_>) -> Result<(), HistoryError>,
) -> Result<(), HistoryError> {
    let malformed = |offset, message: &str| Err(error_at(text, offset, Problem::Json(message.to_owned())));
    // `line` is that of offset `counted`.
    let (mut at, mut counted, mut line, mut is_in_array) = (0, 0, 1_u32, false);
    loop {
        at = text.len() - skip_filler(&text[at..]).len();
        match (text.as_bytes().get(at), is_in_array) {
            (None, false) => return Ok(()),
            (None, true) => return malformed(at, "the array is not closed; is the file truncated?"),
            (Some(b'['), false) | (Some(b']'), true) => (at, is_in_array) = (at + 1, !is_in_array),
            (Some(b'{'), _) => {
                let (fields, end) = read_object(text, at)?;
                line = line.saturating_add(text[counted..at].matches('\n').count() as u32);
                visit(JsonEvent { fields: lower_case(fields), line, text, span: at..end })?;
                (counted, at) = (at, end);
            }
            _ => return malformed(at, "expected an event: an object in braces"),
        }
    }
}

/// The object that starts at `start`, and the offset of its end.
fn read_object(text: &str, start: usize) -> Result<(Map<String, Json>, usize), HistoryError> {
    let mut objects = Deserializer::from_str(&text[start..]).into_iter();
    match objects.next().expect("the text starts with a brace") {
        Ok(fields) => Ok((fields, start + objects.byte_offset())),
        Err(error) => {
            let lines = text[start..].split_inclusive('\n').take(error.line().saturating_sub(1));
            let offset = start + lines.map(str::len).sum::<usize>() + error.column().saturating_sub(1);
            let message = error.to_string();
            let message = message.split(" at line ").next().unwrap_or_default();
            Err(error_at(text, offset, Problem::Json(message.to_owned())))
        }
    }
}

fn lower_case(mut fields: Map<String, Json>) -> Map<String, Json> {
    let capitalized: Vec<String> =
        fields.keys().filter(|name| name.bytes().any(|byte| byte.is_ascii_uppercase())).cloned().collect();
    for name in capitalized {
        let value = fields.remove(&name).expect("it was just listed");
        fields.entry(name.to_ascii_lowercase()).or_insert(value);
    }
    for name in KEYWORD_FIELDS {
        if let Some(Json::String(keyword)) = fields.get_mut(name) {
            keyword.make_ascii_lowercase();
        }
    }
    fields
}

#[cfg(test)]
mod tests {
    use crate::delivery::read_delivery;
    use crate::format::{ReadOptions, read_text, write_jsonl};
    use crate::list_append::read_list_text;

    /// The same two events in every accepted layout.
    fn variants(first: &str, second: &str) -> Vec<String> {
        let plain = format!("{first}\n{second}\n");
        vec![
            format!("[{first},{second}]"),
            format!("[\n  {first},\n  {second},\n]\n").replace(",\"", ",\n    \""),
            format!("# recorded on Monday\n{first} // the first\n; another\n{second}"),
            format!("// a list\n[ # of events\n{first},\n{second}]"),
            plain.replace("{", "{\"node\":{\"id\":1},\"time\":\"noon\","),
            plain.replace("\"type\"", "\"Type\"").replace("\"process\"", "\"PROCESS\""),
            plain
                .replace("invoke", "Invoke")
                .replace("ok", "OK")
                .replace("get", "GET")
                .replace("deliver", "Deliver"),
        ]
    }

    #[test]
    fn every_layout_gives_the_same_history() {
        let (invoke, ok) = (
            r#"{"process":1,"type":"invoke","op":"get","key":"K"}"#,
            r#"{"process":1,"type":"ok","value":"V"}"#,
        );
        for text in variants(invoke, ok) {
            let (_, history) = read_text(&text, &ReadOptions::default()).expect(&text);
            assert_eq!(write_jsonl(&history), format!("{invoke}\n{ok}\n"), "{text}");
        }
        let invoke = r#"{"process":1,"type":"invoke","value":[["append","x",1]]}"#;
        for text in variants(invoke, r#"{"process":1,"type":"ok"}"#) {
            let (_, transactions) = read_list_text(&text).expect(&text);
            assert!(matches!(&transactions[..], [only] if only.returned.is_some()), "{text}");
        }
        let broadcast = r#"{"process":1,"type":"broadcast","message":"a"}"#;
        for text in variants(broadcast, r#"{"process":1,"type":"deliver","message":"a"}"#) {
            let history = read_delivery(&text).expect(&text);
            assert_eq!((history.messages(), history.deliveries()), (1, 1), "{text}");
        }
    }

    #[test]
    fn doubtful_input_is_refused_at_its_place() {
        let get = r#"{"process":1,"type":"invoke","op":"get"}"#;
        let rows = [
            (format!("[{get},\n"), "2:1: not JSON: the array is not closed"),
            (get.replace("invoke", "call"), "1:14: unknown event type"),
            (format!("[{get},\n 7]"), "2:2: not JSON: expected an event"),
            (format!("[{get}, {get}]"), "1:45: process 1 invokes"),
            (format!("{get}\n{{\"process\":1,\n  \"type\":ok}}"), "3:10: not JSON: expected value"),
            (
                format!("{get}\n{{\"process\":1,\"type\":\"ok\",\"vaule\":1}}"),
                "2:26: unknown field \"vaule\"",
            ),
            (format!("{get}\n{{\"process\":1,\"type\":\"ok\",\"result\":1}}"), "2:1: missing value"),
        ];
        for (text, expected) in rows {
            let error = read_text(&text, &ReadOptions::default()).expect_err(&text).to_string();
            assert!(error.starts_with(expected), "{text}: {error}");
        }
    }
}
