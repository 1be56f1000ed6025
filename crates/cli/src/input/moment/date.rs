//! The date in a moment: three numbers, or two and the name of a month, in any order that has only one reading.

use jiff::civil::Date;

use super::EXPECTED;

const MONTHS: &str = "january february march april may june july august september october november december";
const WEEKDAYS: &str = "monday tuesday wednesday thursday friday saturday sunday";
/// Words that add nothing. The first is ISO 8601's separator.
const FILLERS: [&str; 8] = ["t", "at", "on", "of", "st", "nd", "rd", "th"];
const DAYS_BACK: [&str; 2] = ["today", "yesterday"];

/// The number, from 1, of the name that a word in lower case is or abbreviates.
fn number_in(names: &str, word: &str) -> Option<i8> {
    (1..).zip(names.split(' ')).find(|(_, name)| word.len() >= 3 && name.starts_with(word)).map(|(n, _)| n)
}

/// Whether the word belongs to a date, and so names no time zone.
pub(super) fn is_word(word: &str) -> bool {
    let word = word.to_ascii_lowercase();
    number_in(MONTHS, &word).or(number_in(WEEKDAYS, &word)).is_some()
        || FILLERS[1..].iter().chain(&DAYS_BACK).any(|each| *each == word)
}

/// `today` gives `today` and `yesterday` their meaning.
pub(super) fn parse(text: &str, today: Option<Date>) -> Result<Date, String> {
    let text = text.to_lowercase();
    let runs = |is_part: fn(char) -> bool| text.split(move |c| !is_part(c)).filter(|run| !run.is_empty());
    let numbers: Vec<&str> = runs(|c| c.is_ascii_digit()).collect();
    let (mut month, mut weekday) = (None, None);
    for word in runs(char::is_alphabetic).filter(|word| !FILLERS.contains(word)) {
        match (number_in(MONTHS, word), number_in(WEEKDAYS, word)) {
            (Some(number), _) if month.is_none() => month = Some(number),
            (_, Some(number)) => weekday = Some(number),
            _ if DAYS_BACK.iter().any(|name| text.trim().trim_end_matches(" at") == *name) => {
                let date = if word == "today" { today } else { today.and_then(|day| day.yesterday().ok()) };
                return date.ok_or_else(|| EXPECTED.into());
            }
            _ => return Err(format!("{word:?} is not an English month or weekday; {EXPECTED}")),
        }
    }
    let (year, month, day) = order(&numbers, month)?;
    let date =
        Date::new(year, month, day).map_err(|_| format!("{year}-{month:02}-{day:02} is not a date"))?;
    if weekday.is_some_and(|weekday| weekday != date.weekday().to_monday_one_offset()) {
        return Err(format!("the weekday does not fit: {date} is a {}", date.strftime("%A")));
    }
    Ok(date)
}

/// Returns the year, the month and the day.
fn order(numbers: &[&str], month: Option<i8>) -> Result<(i16, i8, i8), String> {
    let Some(place) = numbers.iter().position(|number| number.len() == 4) else {
        return Err(match (numbers, month) {
            ([], None) => {
                String::from("the date is missing, as in '2030-05-17 14:02:59' or 'today 14:02:59'")
            }
            _ => String::from("the date needs a year with four digits, as in 2030-05-17"),
        });
    };
    let year = numbers[place].parse().expect("it has four digits");
    let others = numbers[..place].iter().chain(&numbers[place + 1..]);
    let others: Vec<i8> =
        others.map(|number| number.parse()).collect::<Result<_, _>>().map_err(|_| EXPECTED)?;
    match (month, &others[..], place) {
        (Some(month), &[day], _) | (None, &[month, day], 0) => Ok((year, month, day)),
        (None, &[day, month], 2) if day > 12 || day == month => Ok((year, month, day)),
        (None, &[month, day], 2) if day > 12 => Ok((year, month, day)),
        (None, &[a, b], 2) => Err(format!(
            "the order of day and month is ambiguous; write {year}-{b:02}-{a:02} or {year}-{a:02}-{b:02}"
        )),
        _ => Err(EXPECTED.into()),
    }
}
