//! Geospatial indexes over a few places, whose distances are neither equal nor close to a radius.

use super::*;

pub(super) const RULES: &[Rule] = &[add, locate, search];

/// A longitude and a latitude.
type Place = [f64; 2];

/// They lie on both sides of the equator and the prime meridian, where the cells of every size meet.
const PLACES: [Place; 6] = [[0.1, 0.2], [-0.3, 0.15], [0.45, -0.6], [-1.7, -1.1], [13.4, 52.5], [14.9, 52.1]];
const MEMBERS: &[&str] = &["a", "b", "c", "d", "e"];
/// Each unit with its metres.
const UNITS: [(&str, f64); 4] = [("M", 1.0), ("KM", 1_000.0), ("FT", 0.3048), ("MI", 1_609.34)];
const EARTH_RADIUS_M: f64 = 6_372_797.560_856;

/// Interleaves 26 bits of each coordinate.
fn score([longitude, latitude]: Place) -> f64 {
    let [x, y] = [longitude / 180.0, latitude / 85.051_128_78]
        .map(|share| ((share + 1.0) * f64::from(1 << 25)) as u32);
    (0..26).rev().fold(0.0, |score, bit| 4.0 * score + f64::from(2 * ((x >> bit) & 1) + ((y >> bit) & 1)))
}

fn place_of(set: &SortedSet, member: &str) -> Option<Place> {
    PLACES.into_iter().find(|place| set.get(member) == Some(&score(*place)))
}

fn distance_m(from: Place, to: Place) -> f64 {
    let haversine = |axis: usize| ((from[axis] - to[axis]).to_radians() / 2.0).sin().powi(2);
    let shrinkage = from[1].to_radians().cos() * to[1].to_radians().cos();
    2.0 * EARTH_RADIUS_M * (haversine(1) + shrinkage * haversine(0)).sqrt().asin()
}

fn place(model: &mut Model) -> Place {
    model.random.pick(&PLACES).map(|degrees| model.word(degrees))
}

fn add(model: &mut Model) -> Outcome {
    let (_, key) = model.command(&["GEOADD"]);
    let condition = model.keyword(&["", "", "NX", "XX"]);
    let counts_changes = model.flag("CH");
    let members = model.several(|model| (score(place(model)), model.one_of(MEMBERS)));
    model.store.edit(key, |set: &mut SortedSet| {
        let mut count = 0_usize;
        for (score, member) in members {
            let unmet_condition = if set.contains_key(member) { "NX" } else { "XX" };
            if condition == unmet_condition {
                continue;
            }
            let old = set.insert(member.to_owned(), score);
            if old.is_none() || (counts_changes && old != Some(score)) {
                count += 1;
            }
        }
        Ok(number(count))
    })
}

fn locate(model: &mut Model) -> Outcome {
    let (command, key) = model.command(&["GEOPOS", "GEODIST"]);
    let set = model.store.read(key)?;
    let places = [(); 2].map(|()| place_of(&set, model.one_of(MEMBERS)));
    if command == "GEOPOS" {
        let position = |place: Place| array(place.map(|degrees| Reply::Near(degrees, 1e-5)));
        return Ok(array(places.map(|place| place.map_or(Reply::Null, position))));
    }
    let (unit, metres) = model.random.pick(&UNITS);
    model.word(unit);
    let [Some(from), Some(to)] = places else { return Ok(Reply::Null) };
    Ok(Reply::Near(distance_m(from, to) / metres, 1.0 / metres))
}

/// The area of a search, around its centre.
#[derive(Clone, Copy)]
enum Shape {
    Circle { radius_m: f64 },
    Box { width_m: f64, height_m: f64 },
}

impl Shape {
    /// Its lengths are appended in kilometres.
    fn draw(model: &mut Model) -> Shape {
        let length_m = |model: &mut Model| 1_000.0 * model.one_of(&[50.0, 100.0, 230.0, 500.0, 7_000.0]);
        match model.keyword(&["BYRADIUS", "BYBOX"]) {
            "BYBOX" => Shape::Box { width_m: length_m(model), height_m: length_m(model) },
            _ => Shape::Circle { radius_m: length_m(model) },
        }
    }

    fn contains(self, centre: Place, place: Place) -> bool {
        match self {
            Shape::Circle { radius_m } => distance_m(centre, place) <= radius_m,
            Shape::Box { width_m, height_m } => {
                let corner = [centre[0], place[1]];
                distance_m(place, corner) <= width_m / 2.0 && distance_m(centre, corner) <= height_m / 2.0
            }
        }
    }
}

fn search(model: &mut Model) -> Outcome {
    let command = model.keyword(&["GEOSEARCH", "GEOSEARCH", "GEOSEARCHSTORE"]);
    let target = (command == "GEOSEARCHSTORE").then(|| model.key());
    let key = model.key();
    model.word("FROMLONLAT");
    let centre = place(model);
    let shape = Shape::draw(model);
    let sign = if model.keyword(&["KM ASC", "KM DESC"]) == "KM ASC" { 1.0 } else { -1.0 };
    let count = at_most(model.option("COUNT", &[1, 2]));
    let mut set: SortedSet = model.store.read(key)?;
    let rank = |member: &String| {
        let place = place_of(&set, member).filter(|place| shape.contains(centre, *place))?;
        Some((member.clone(), sign * distance_m(centre, place)))
    };
    let found = sorted_sets::ranked(set.keys().filter_map(rank).collect());
    // Members at the same place have no order.
    only_if(found.windows(2).all(|pair| pair[0].1 < pair[1].1))?;
    let members: List = found.into_iter().take(count).map(|(member, _)| member).collect();
    let Some(target) = target else { return Ok(array(members.iter().map(text))) };
    set.retain(|member, _| members.contains(member));
    Ok(model.store.write_result(target, set))
}
