//! Reduces polygons on the Earth to polygons in the plane of longitudes and latitudes.
//!
//! An edge is a geodesic, which is curved in that plane. So all edges are cut at the meridian of every vertex of the shapes in question.
//! Between two such meridians, two edges cross at most once, and they do so exactly if their order at one differs from that at the other.
//! The same holds for straight lines between the cuts. The straight polygons therefore have the same relations as the curved ones.

use geo::{BoundingRect, Coord, CoordsIter, Line, LineString, MapCoords, Polygon, Rect};
use keypact_data::internal::handlers::*;
use libm::{atan, atan2, cos, hypot, sin, sincos, tan};

use super::{Charge, Outline, TOO_INTRICATE, rings};
use crate::words::Fallible;

const TURN: f64 = 360.0;
pub(crate) const POLAR: ErrorReply = error(
    "a SPHERICAL polygon that reaches a pole, circles the Earth or has an edge of over 178 degrees of longitude is not supported",
);

/// That of the WGS 84 ellipsoid.
const FLATTENING: f64 = 1.0 / 298.257_223_563;
/// An edge that spans more longitudes passes close to a pole, or has no unique shortest path.
const SPAN_DEGREES_MAX: f64 = 178.0;
const CUT_NS: usize = 1_500;
/// A polygon may get so many cuts for each meridian, on average.
const CUTS_PER_MERIDIAN_MAX: usize = 64;

/// Adds a turn to the longitudes beyond the antimeridian, so that no edge jumps. Returns `None` for a [polar](POLAR) polygon.
pub(super) fn unwrap_longitudes(polygon: &Polygon) -> Option<Polygon> {
    let exterior = unwrap_ring(polygon.exterior())?;
    let extent = exterior.bounding_rect().filter(|extent| extent.width() < TURN)?;
    let mut holes = Vec::new();
    for hole in polygon.interiors() {
        let hole = unwrap_ring(hole)?;
        let is_west = hole.0.iter().any(|point| point.x < extent.min().x);
        holes.push(if is_west { hole.map_coords(turned) } else { hole });
    }
    Some(Polygon::new(exterior, holes))
}

fn unwrap_ring(ring: &LineString) -> Option<LineString> {
    let mut current = 0.0;
    let mut turns = vec![current];
    for edge in ring.lines() {
        let jump = (edge.dx() / TURN).round();
        if (edge.dx() - jump * TURN).abs() > SPAN_DEGREES_MAX || edge.end.y.abs() == 90.0 {
            return None;
        }
        current -= jump;
        turns.push(current);
    }
    // Turns are only ever added, so a vertex that two shapes share is rounded alike in both.
    let least = turns.iter().copied().fold(0.0, f64::min);
    let points = ring.0.iter().zip(turns).map(|(point, own)| (point.x + (own - least) * TURN, point.y));
    (current == 0.0).then(|| points.collect())
}

/// The same place, one turn further east.
pub(super) fn turned(point: Coord) -> Coord {
    Coord { x: point.x + TURN, y: point.y }
}

pub(super) fn turned_outline(outline: &Outline) -> Outline {
    match outline {
        Outline::Point(point) => Outline::Point(turned(*point)),
        Outline::Polygon(polygon) => Outline::Polygon(polygon.map_coords(turned)),
        Outline::Polar => Outline::Polar,
    }
}

/// The bounds of a polar polygon, given those of its vertices.
pub(super) fn polar_bounds(corners: Rect) -> Rect {
    let south = if corners.min().y > 0.0 { corners.min().y } else { -90.0 };
    let north = if corners.max().y < 0.0 { corners.max().y } else { 90.0 };
    Rect::new((-180.0, south), (180.0, north))
}

/// Bounds that allow for the bulge of each edge towards its pole.
pub(super) fn bounds(polygon: &Polygon) -> Rect {
    let mut low = polygon.exterior().0[0];
    let mut high = low;
    for edge in polygon.exterior().lines() {
        let half_span = edge.dx().to_radians() * (1.0 + 2.0 * FLATTENING) / 2.0;
        for point in [edge.start, edge.end] {
            let bulge = atan(tan(point.y.to_radians()) / cos(half_span)).to_degrees();
            low = Coord { x: low.x.min(point.x), y: low.y.min(point.y).min(bulge) };
            high = Coord { x: high.x.max(point.x), y: high.y.max(point.y).max(bulge) };
        }
    }
    Rect::new(low, high)
}

/// The distinct longitudes of all vertices, in ascending order.
pub(super) fn meridians(polygons: &[&Polygon]) -> Vec<f64> {
    let mut all: Vec<f64> =
        polygons.iter().flat_map(|polygon| polygon.coords_iter()).map(|point| point.x).collect();
    all.sort_unstable_by(f64::total_cmp);
    all.dedup();
    all
}

/// Adds a vertex wherever an edge crosses one of these ascending meridians.
pub(super) fn flatten(polygon: &Polygon, meridians: &[f64], charge: Charge<'_>) -> Fallible<Polygon> {
    let crossed = |edge: Line| {
        let eastern = &meridians[meridians.partition_point(|x| *x <= edge.start.x.min(edge.end.x))..];
        &eastern[..eastern.partition_point(|x| *x < edge.start.x.max(edge.end.x))]
    };
    let point_count = polygon.coords_count();
    charge(20 * point_count, 0)?;
    let cut_count: usize = rings(polygon).flat_map(LineString::lines).map(|edge| crossed(edge).len()).sum();
    if cut_count > point_count + CUTS_PER_MERIDIAN_MAX * meridians.len() {
        return Err(TOO_INTRICATE);
    }
    charge(CUT_NS * cut_count, 2 * size_of::<Coord>() * (point_count + cut_count))?;
    let flatten_ring = |ring: &LineString| {
        let mut points = Vec::with_capacity(ring.0.len());
        for edge in ring.lines() {
            points.push(edge.start);
            cut(edge, crossed(edge), &mut points);
        }
        LineString(points)
    };
    Ok(Polygon::new(flatten_ring(polygon.exterior()), polygon.interiors().iter().map(flatten_ring).collect()))
}

fn cut(edge: Line, meridians: &[f64], points: &mut Vec<Coord>) {
    if meridians.is_empty() {
        return;
    }
    // Neighbours run along their common border in opposite directions, and must get the same points.
    let is_eastward = edge.start.x < edge.end.x;
    let path =
        if is_eastward { Geodesic::new(edge.start, edge.end) } else { Geodesic::new(edge.end, edge.start) };
    let cuts = meridians.iter().map(|&x| Coord { x, y: path.latitude_at(x) });
    if is_eastward { points.extend(cuts) } else { points.extend(cuts.rev()) }
}

/// A shortest path, as a great circle on Bessel's auxiliary sphere. Like Redis's, it is exact to the first order of the flattening.
struct Geodesic {
    west_degrees: f64,
    /// The tangents of the reduced latitudes of its ends.
    west_tangent: f64,
    east_tangent: f64,
    /// The difference of their longitudes on the sphere, in radians.
    span: f64,
}

impl Geodesic {
    fn new(west: Coord, east: Coord) -> Geodesic {
        let [west_tangent, east_tangent] =
            [west, east].map(|end| (1.0 - FLATTENING) * tan(end.y.to_radians()));
        let mut path = Geodesic { west_degrees: west.x, west_tangent, east_tangent, span: 0.0 };
        path.span = path.angle_on_sphere(east.x, |_| east_tangent);
        path
    }

    fn latitude_at(&self, longitude: f64) -> f64 {
        let angle = self.angle_on_sphere(longitude, |angle| self.tangent_at(angle));
        atan(self.tangent_at(angle) / (1.0 - FLATTENING)).to_degrees()
    }

    fn tangent_at(&self, angle: f64) -> f64 {
        (self.west_tangent * sin(self.span - angle) + self.east_tangent * sin(angle)) / sin(self.span)
    }

    /// The longitude on the sphere, from the western end. It exceeds that on the ellipsoid by the product of the flattening, the arc and
    /// Clairaut's constant, which in turn depend on it.
    fn angle_on_sphere(&self, longitude: f64, tangent_at: impl Fn(f64) -> f64) -> f64 {
        const ITERATIONS_MAX: usize = 16;
        let on_ellipsoid = (longitude - self.west_degrees).to_radians().max(f64::MIN_POSITIVE);
        let mut angle = on_ellipsoid;
        for _ in 0..ITERATIONS_MAX {
            let tangent = tangent_at(angle);
            let (sine, cosine) = sincos(angle);
            // The products of the directions (1, 0, west_tangent) and (cosine, sine, tangent).
            let cross = hypot(sine * hypot(1.0, self.west_tangent), self.west_tangent * cosine - tangent);
            let dot = cosine + self.west_tangent * tangent;
            let next = on_ellipsoid + FLATTENING * atan2(cross, dot) * (sine / cross);
            if (core::mem::replace(&mut angle, next) - next).abs() <= 1e-12 * next {
                break;
            }
        }
        angle
    }
}
