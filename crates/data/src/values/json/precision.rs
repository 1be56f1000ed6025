//! Redis packs an array of floats into a narrow type, and then prints other digits for its elements. Keypact stores the printed numbers.

use keypact_resp::ErrorReply;

use super::node::{BYTES_MAX, Json, Node, TOO_LARGE, close, put_name};
use crate::arguments::{error, is};

#[derive(Clone, Copy)]
pub(super) enum Precision {
    Bfloat16,
    Half,
    Single,
    Double,
}

impl Precision {
    /// Reads the value of the option `FPHA`.
    pub(super) fn parse(name: &[u8]) -> Result<Precision, ErrorReply> {
        let all = [
            ("bf16", Precision::Bfloat16),
            ("fp16", Precision::Half),
            ("fp32", Precision::Single),
            ("fp64", Precision::Double),
        ];
        all.iter().find(|(own, _)| is(name, own)).map(|found| found.1).ok_or(error("invalid FPHA type"))
    }

    /// The nearest number of this type, with ties to even. Returns `None` if that is infinite.
    fn round(self, number: f64) -> Option<f64> {
        let (fraction_bits, exponent_max) = match self {
            Precision::Bfloat16 => (7, 127),
            Precision::Half => (10, 15),
            Precision::Single => (23, 127),
            Precision::Double => return Some(number),
        };
        let spacing = libm::scalbn(1.0, libm::ilogb(number).max(1 - exponent_max) - fraction_bits);
        let rounded = (number / spacing).round_ties_even() * spacing;
        (libm::ilogb(rounded) <= exponent_max).then_some(rounded)
    }

    /// What Redis prints for a number of this type: the fewest digits that identify it, but all digits of a whole number of 16 bits.
    pub(super) fn printed(self, exact: f64) -> f64 {
        match self {
            Precision::Double => exact,
            Precision::Single => (exact as f32).to_string().parse().unwrap_or(exact),
            _ if !exact.is_finite() || exact.fract() == 0.0 => exact,
            Precision::Bfloat16 | Precision::Half => {
                let magnitude = libm::log10(exact.abs()).floor();
                let with_more_digits = |digits: u8| {
                    let scale = libm::exp10(f64::from(digits) - magnitude);
                    (exact * scale).round() / scale
                };
                (0..5).map(with_more_digits).find(|short| self.round(*short) == Some(exact)).unwrap_or(exact)
            }
        }
    }

    /// Appends a copy of the node in which the leading numbers of each array have this precision.
    pub(super) fn convert(self, node: Node<'_>, out: &mut Vec<u8>) -> Result<(), ErrorReply> {
        let start = out.len();
        node.value().put(out);
        if !node.is_container() {
            return Ok(());
        }
        let is_number = |child: &Node<'_>| node.is_array() && child.value().number().is_some();
        let leading = node.children().take_while(is_number).count();
        for (index, (name, child)) in node.members().enumerate() {
            if node.is_object() {
                put_name(out, name);
            }
            if let Some(number) = child.value().number().filter(|_| index < leading) {
                let rounded = self.round(number).ok_or(error("value out of range for the FPHA type"))?;
                // Any other element makes Redis unpack the array.
                Json::Float(if leading == node.count() { self.printed(rounded) } else { rounded }).put(out);
            } else {
                self.convert(child, out)?;
            }
            if out.len() > BYTES_MAX {
                return Err(TOO_LARGE);
            }
        }
        close(out, start, node.count());
        Ok(())
    }
}
