//! Edits of a JSON document. Each path in a feed names one value, as in `$["tags"][0]`.

use serde_json::Value;

use super::values::{ChangeError, Values};

/// A JSON document.
#[derive(Clone, PartialEq, Debug, Default)]
pub struct Document(Value);

impl std::str::FromStr for Document {
    type Err = ChangeError;

    fn from_str(text: &str) -> Result<Document, ChangeError> {
        text.parse().map(Document).map_err(|_| ChangeError::Syntax)
    }
}

/// The names and indices of a path, as text.
fn steps(path: &str) -> Option<Vec<String>> {
    let (mut letters, mut steps, mut is_quoted) =
        (path.strip_prefix('$')?.chars(), Vec::<String>::new(), false);
    while let Some(letter) = letters.next() {
        match letter {
            '"' => is_quoted = !is_quoted,
            '[' if !is_quoted => steps.push(String::new()),
            ']' if !is_quoted => {}
            _ => steps.last_mut()?.push(if letter == '\\' { letters.next()? } else { letter }),
        }
    }
    Some(steps)
}

impl Document {
    fn at(&mut self, steps: &[String]) -> Result<&mut Value, ChangeError> {
        let found = steps.iter().try_fold(&mut self.0, |value, step| match value {
            Value::Array(elements) => elements.get_mut(step.parse::<usize>().ok()?),
            value => value.get_mut(step),
        });
        found.ok_or(ChangeError::NoSuchKey)
    }

    pub(super) fn apply(&mut self, operation: &str, values: &mut Values<'_>) -> Result<(), ChangeError> {
        let steps = steps(&values.parse::<String>()?).ok_or(ChangeError::Syntax)?;
        if let Some((last, parents)) = steps.split_last() {
            match (operation, self.at(parents)?) {
                ("json.set", Value::Object(members)) => _ = members.entry(last).or_insert(Value::Null),
                ("json.del", Value::Object(members)) => {
                    return members.shift_remove(last).map(drop).ok_or(ChangeError::NoSuchKey);
                }
                ("json.del", Value::Array(elements)) => {
                    let index = last.parse().ok().filter(|index| *index < elements.len());
                    return index.map(|index| drop(elements.remove(index))).ok_or(ChangeError::NoSuchKey);
                }
                _ => {}
            }
        }
        match (operation, self.at(&steps)?) {
            ("json.set", value) => *value = values.parse()?,
            ("json.strappend", Value::String(text)) => {
                text.push_str(values.parse::<Value>()?.as_str().ok_or(ChangeError::Syntax)?)
            }
            ("json.arrappend", Value::Array(elements)) => {
                elements.extend(values.repeated(Values::parse::<Value>)?)
            }
            ("json.arrinsert", Value::Array(elements)) => {
                let (before, after) =
                    elements.split_at_checked(values.parse()?).ok_or(ChangeError::Syntax)?;
                *elements = [before, &values.repeated(Values::parse)?, after].concat();
            }
            ("json.arrtrim", Value::Array(elements)) => {
                *elements = elements
                    .get(values.parse::<usize>()?..=values.parse()?)
                    .ok_or(ChangeError::Syntax)?
                    .to_vec();
            }
            _ => return Err(ChangeError::WrongType),
        }
        Ok(())
    }
}
