//! This module implements the geospatial commands. They work on ordinary sorted sets, in which a member's score encodes its
//! position as a [geohash](super::geohash).

mod search;

use super::commands::{AddOptions, add_members, sorted_set};
use super::geohash::Point;
use crate::float;
use crate::table::prelude::*;
use search::Form;

const RADIUS_KEYS: Keys = (1, 1, 1, Movable::Store(6));
const MEMBER_KEYS: Keys = (1, 1, 1, Movable::Store(5));

#[rustfmt::skip]
pub(crate) const ROWS: &[Spec] = &[
    row!(215 "geoadd" -5, GROW, ONE CHANGE, Geo "3.2.0" "O(log N) per member",
        "Adds members with their positions.",
        "key [NX | XX] [CH] longitude latitude member [longitude latitude member ...]", &[], Mutate(geoadd),
        Cost::Arguments(TREE_WRITE)),
    row!(216 "geopos" -2, Flags::READONLY, ONE LOOK, Geo "3.2.0" "O(log N) per member",
        "Returns the positions of members.", "key member [member ...]", &[], Read(geopos),
        Cost::Arguments(2.0 * TREE_WRITE)),
    row!(217 "geodist" -4, Flags::READONLY, ONE LOOK, Geo "3.2.0" "O(log N)",
        "Returns the distance between two members.", "key member1 member2 [M | KM | FT | MI]",
        &[], Read(geodist), Cost::Arguments(TREE_READ)),
    row!(218 "geohash" -2, Flags::READONLY, ONE LOOK, Geo "3.2.0" "O(log N) per member",
        "Returns the geohashes of members.", "key member [member ...]", &[], Read(geohash),
        Cost::Arguments(TREE_WRITE)),
    row!(219 "geosearch" -7, Flags::READONLY, ONE LOOK, Geo "6.2.0" "O(log N + M)",
        "Lists the members in a circle, box or polygon.",
        "key [FROMMEMBER member | FROMLONLAT longitude latitude] <BYRADIUS radius <M | KM | FT | MI> | \
         BYBOX width height <M | KM | FT | MI> | BYPOLYGON num-vertices <longitude latitude ...>> \
         [ASC | DESC] [COUNT count [ANY]] [WITHCOORD] [WITHDIST] \
         [WITHHASH]",
        &[], Read(|view, arguments| search::read(view, arguments, Form::Search)),
        Data(TREE_READ, |meter| search::cost(meter, Form::Search)))
        .newer_options(|arguments| search::has_polygon(arguments, 2)),
    row!(220 "geosearchstore" -8, GROW, TWO REPLACE, Geo "6.2.0" "O(M log N)",
        "Stores the result of GEOSEARCH.",
        "destination source [FROMMEMBER member | FROMLONLAT longitude latitude] <BYRADIUS radius <M | KM | \
         FT | MI> | BYBOX width height <M | KM | FT | MI> | BYPOLYGON num-vertices <longitude latitude ...>> \
         [ASC | DESC] [COUNT count [ANY]] [STOREDIST]",
        &[], Mutate(|write, arguments| search::write(write, arguments, Form::SearchStore)),
        Data(TREE_READ, |meter| search::cost(meter, Form::SearchStore)))
        .newer_options(|arguments| search::has_polygon(arguments, 3)).other_keys(LOOK).across(Across::Gather)
        .changed_in_version_5(),
    row!(221 "georadius" -6, GROW, RADIUS_KEYS LOOK, Geo "3.2.0" "O(M log N)",
        "Lists or stores the members near a position.",
        "key longitude latitude radius <M | KM | FT | MI> [WITHCOORD] [WITHDIST] [WITHHASH] [COUNT count \
         [ANY]] [ASC | DESC] [STORE key] [STOREDIST key]",
        &[], Mutate(|write, arguments| search::write(write, arguments, Form::Radius)),
        Data(TREE_READ, |meter| search::cost(meter, Form::Radius))).other_keys(REPLACE).across(Across::Gather)
        .changed_in_version_5(),
    row!(222 "georadius_ro" -6, Flags::READONLY, ONE LOOK, Geo "3.2.10" "O(log N + M)",
        "Lists the members near a position.",
        "key longitude latitude radius <M | KM | FT | MI> [WITHCOORD] [WITHDIST] [WITHHASH] [COUNT count \
         [ANY]] [ASC | DESC]",
        &[], Read(|view, arguments| search::read(view, arguments, Form::Radius)),
        Data(TREE_READ, |meter| search::cost(meter, Form::Radius))),
    row!(223 "georadiusbymember" -5, GROW, MEMBER_KEYS LOOK, Geo "3.2.0" "O(M log N)",
        "Lists or stores the members near another.",
        "key member radius <M | KM | FT | MI> [WITHCOORD] [WITHDIST] [WITHHASH] [COUNT count [ANY]] [ASC | \
         DESC] [STORE key] [STOREDIST key]",
        &[], Mutate(|write, arguments| search::write(write, arguments, Form::ByMember)),
        Data(TREE_READ, |meter| search::cost(meter, Form::ByMember))).other_keys(REPLACE).across(Across::Gather)
        .changed_in_version_5(),
    row!(224 "georadiusbymember_ro" -5, Flags::READONLY, ONE LOOK, Geo "3.2.10" "O(log N + M)",
        "Lists the members near another.",
        "key member radius <M | KM | FT | MI> [WITHCOORD] [WITHDIST] [WITHHASH] [COUNT count [ANY]] [ASC | \
         DESC]",
        &[], Read(|view, arguments| search::read(view, arguments, Form::ByMember)),
        Data(TREE_READ, |meter| search::cost(meter, Form::ByMember))),
];

fn parse_point(words: &mut Words<'_>) -> Result<Point, ErrorReply> {
    let mut degrees = || float::parse(words.value()?).ok_or(NOT_A_FLOAT);
    let (longitude, latitude) = (degrees()?, degrees()?);
    let invalid = || ErrorReply::err(format!("invalid longitude,latitude pair {longitude:.6},{latitude:.6}"));
    Some(Point { longitude, latitude }).filter(|point| point.is_valid()).ok_or_else(invalid)
}

fn unit_meters(word: &[u8]) -> Result<f64, ErrorReply> {
    let unit = [("m", 1.0), ("km", 1000.0), ("ft", 0.3048), ("mi", 1609.34)]
        .into_iter()
        .find(|(name, _)| is(word, name));
    Ok(unit.ok_or(error("unsupported unit provided. please use M, KM, FT, MI"))?.1)
}

/// C's `%.*f`, for 1 to 17 decimals. Coordinates and distances can be rounded exactly in integers, which is several times faster.
fn fixed(value: f64, decimals: u32) -> String {
    let (bits, unit) = (value.abs().to_bits(), 10u64.pow(decimals));
    // The magnitude is `mantissa / 2^shift`.
    let (mantissa, shift) = (bits & ((1 << 52) - 1) | 1 << 52, 1075 - (bits >> 52) as i64);
    let scaled = u128::from(mantissa) * u128::from(unit);
    let half_to_even = || (scaled + (1 << (shift - 1)) - 1 + (scaled >> shift & 1)) >> shift;
    let Some(Ok(rounded)) = (1..112).contains(&shift).then(|| u64::try_from(half_to_even())) else {
        return format!("{value:.*}", decimals as usize);
    };
    let (mut whole, mut fraction) = (itoa::Buffer::new(), itoa::Buffer::new());
    let sign = if value < 0.0 { "-" } else { "" };
    // The leading 1 keeps the fraction's zeros.
    [sign, whole.format(rounded / unit), ".", &fraction.format(unit + rounded % unit)[1..]].concat()
}

fn point_reply(resp3: bool, point: Point) -> Value {
    array([point.longitude, point.latitude].map(|degrees| fixed(degrees, 17)).map(|text| match resp3 {
        true => Value::Double(text.parse().expect("a formatted number")),
        false => copied(float::trim_zeros(&text).as_bytes()),
    }))
}

fn distance_reply(distance: f64) -> Value {
    Value::bulk(fixed(distance, 4))
}

fn geoadd(write: &mut Write<'_>, arguments: &Arguments) -> Reply {
    let (mut words, mut members) = (Words::new(arguments, 2), Vec::new());
    let [nx, xx, ch] = words.flags(["nx", "xx", "ch"]);
    if words.is_empty() || !words.left().is_multiple_of(3) || (nx && xx) {
        return Err(SYNTAX);
    }
    while !words.is_empty() {
        let score = parse_point(&mut words)?.score();
        members.push((words.value()?, score));
    }
    add_members(write, argument(arguments, 1), &members, AddOptions { nx, xx, ch, ..AddOptions::default() })
}

/// The positions of the members named after the key.
fn points(view: &View<'_>, arguments: &Arguments) -> Result<impl Iterator<Item = Option<Point>>, ErrorReply> {
    let set = sorted_set(view, arguments)?;
    Ok(arguments.iter().skip(2).map(move |member| set.score(member).map(Point::of_score)))
}

fn geopos(view: &View<'_>, arguments: &Arguments) -> Reply {
    Ok(array(
        points(view, arguments)?
            .map(|point| point.map_or(Value::NullArray, |point| point_reply(view.resp3, point))),
    ))
}

fn geohash(view: &View<'_>, arguments: &Arguments) -> Reply {
    Ok(array(
        points(view, arguments)?.map(|point| point.map(Point::geohash).map_or(Value::Null, Value::bulk)),
    ))
}

fn geodist(view: &View<'_>, arguments: &Arguments) -> Reply {
    Words::new(arguments, 5).finish()?;
    let (unit, mut points) = (arguments.get(4).map_or(Ok(1.0), unit_meters)?, points(view, arguments)?);
    let ends = points.next().flatten().zip(points.next().flatten());
    Ok(ends.map_or(Value::Null, |(from, to)| distance_reply(from.meters_to(to) / unit)))
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::fixed;

    proptest! {
        #![proptest_config(ProptestConfig { cases: 2000, failure_persistence: None, ..ProptestConfig::default() })]

        #[test]
        fn decimals_are_those_of_the_standard_library(any in any::<f64>(), degrees in -190.0..190.0f64, whole in -999..999) {
            // The last two lie halfway between two results if `whole` is odd.
            for value in [any, degrees, degrees * 1e5, degrees / 1e18, f64::from(whole) / 32.0, f64::from(whole) / 262_144.0] {
                prop_assert_eq!(fixed(value, 4), format!("{value:.4}"));
                prop_assert_eq!(fixed(value, 17), format!("{value:.17}"));
            }
        }
    }
}
