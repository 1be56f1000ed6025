//! The number in front of a unit.

/// More digits cannot change a count of bytes or nanoseconds by much, and could overflow.
const FRACTION_DIGITS_MAX: usize = 18;

/// An exact decimal number that is not negative.
#[derive(Clone, Copy)]
pub(super) struct Decimal {
    whole: u64,
    /// In units of 10^-18.
    fraction: u64,
}

impl Decimal {
    /// Splits `text` into its leading number and the rest. `None` if it does not start with a well-formed number.
    pub(super) fn split(text: &str) -> Result<Option<(Decimal, &str)>, String> {
        if text.starts_with(['-', '\u{2212}']) {
            return Err(String::from("it cannot be negative"));
        }
        let text = text.strip_prefix('+').unwrap_or(text);
        let end = text.find(|c: char| !c.is_ascii_digit() && !"._,".contains(c)).unwrap_or(text.len());
        // A final comma separates the parts of a duration.
        let number = text[..end].trim_end_matches(',').replace('_', "");
        let rest = &text[end..];
        let (whole, fraction) = number.split_once('.').unwrap_or((&number, ""));
        if !number.contains(|c: char| c.is_ascii_digit()) || fraction.contains(['.', ',']) {
            return Ok(None);
        }
        let whole = format!("0{}", without_commas(whole, !fraction.is_empty())?);
        let whole = whole.parse().map_err(|_| "the number is too large")?;
        let fraction = format!("{fraction:0<FRACTION_DIGITS_MAX$.FRACTION_DIGITS_MAX$}");
        Ok(Some((Decimal { whole, fraction: fraction.parse().expect("only digits are left") }, rest)))
    }

    pub(super) fn is_whole(self) -> bool {
        self.fraction == 0
    }

    /// Rounded up, so that nothing but zero gives zero, which often means "no limit".
    pub(super) fn times(self, factor: u64) -> u128 {
        let scale = 10_u128.pow(FRACTION_DIGITS_MAX as u32);
        let [whole, fraction] = [self.whole, self.fraction].map(|part| u128::from(part) * u128::from(factor));
        whole + fraction.div_ceil(scale)
    }
}

/// Commas count as thousands separators only where they cannot be a decimal comma.
fn without_commas(whole: &str, has_fraction: bool) -> Result<String, String> {
    let Some((first, rest)) = whole.split_once(',') else { return Ok(whole.to_owned()) };
    let is_grouped = (1..=3).contains(&first.len()) && rest.split(',').all(|group| group.len() == 3);
    match (is_grouped, has_fraction || rest.contains(',')) {
        (true, true) => Ok(whole.replace(',', "")),
        (true, false) => Err(format!("the comma is ambiguous; write {first}{rest} or {first}.{rest}")),
        (false, false) => Err(format!("write a decimal point instead of the comma, as in {first}.{rest}")),
        (false, true) => Err(String::from("write the number without commas")),
    }
}
