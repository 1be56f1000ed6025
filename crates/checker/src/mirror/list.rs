//! The operations on lists.

use std::collections::VecDeque;

use super::values::{ChangeError, Text, Values};

pub(super) fn apply(
    list: &mut VecDeque<Text>,
    operation: &str,
    values: &mut Values<'_>,
) -> Result<(), ChangeError> {
    let length = list.len() as i64;
    let from_left = |index: i64| if index < 0 { index + length } else { index };
    match operation {
        "lpush" => values.rest()?.into_iter().for_each(|element| list.push_front(element)),
        "rpush" => list.extend(values.rest()?),
        "lpop" => _ = list.drain(..list.len().min(values.parse()?)),
        "rpop" => list.truncate(list.len().saturating_sub(values.parse()?)),
        "lset" => {
            let index = usize::try_from(from_left(values.parse()?)).ok();
            *index.and_then(|index| list.get_mut(index)).ok_or(ChangeError::Conflict)? = values.text()?;
        }
        "ltrim" => {
            let kept = from_left(values.parse()?)..=from_left(values.parse()?);
            let elements = (0..).zip(std::mem::take(list));
            list.extend(elements.filter(|(index, _)| kept.contains(index)).map(|(_, element)| element));
        }
        "linsert" => {
            let is_after = values.flag("AFTER");
            let pivot = if is_after { values.text()? } else { values.after("BEFORE")?.text()? };
            let index = list.iter().position(|element| *element == pivot).ok_or(ChangeError::Conflict)?;
            list.insert(index + usize::from(is_after), values.text()?);
        }
        "lrem" => {
            let (count, element): (i64, _) = (values.parse()?, values.text()?);
            let limit = if count == 0 { u64::MAX } else { count.unsigned_abs() };
            for _ in 0..limit {
                let mut equal = (0..list.len()).filter(|index| list[*index] == element);
                let Some(index) = (if count < 0 { equal.next_back() } else { equal.next() }) else { break };
                list.remove(index);
            }
        }
        _ => return Err(ChangeError::WrongType),
    }
    Ok(())
}
