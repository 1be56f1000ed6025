//! The relations between shapes, in the plane and on the Earth.

use geo::{Geodesic, InterpolatePoint, Point};

use crate::harness::*;

const SQUARE: &str = "POLYGON((0 0, 0 10, 10 10, 10 0, 0 0))";

/// The relations that hold between a stored shape and that of a query, or the first error.
fn relations(coordinates: &str, stored: &str, asked: &str) -> String {
    let mut all = Partitions::new(1, &format!("SCHEMA s GEOSHAPE {coordinates}"));
    all.write(&["HSET", "k", "s", stored]);
    let mut holding = Vec::new();
    for relation in ["WITHIN", "CONTAINS", "INTERSECTS", "DISJOINT"] {
        match &all.ask_with("FT.SEARCH", &format!("@s:[{relation} $v]"), "NOCONTENT", asked.as_bytes())[..] {
            "0" => {}
            "1 k" => holding.push(relation),
            error => return error.to_owned(),
        }
    }
    holding.join(" ")
}

#[test]
fn borders_and_holes_count_alike_in_both_systems() {
    for (stored, asked, expected) in [
        (SQUARE, SQUARE, "WITHIN CONTAINS INTERSECTS"),
        (SQUARE, "POINT(5 5)", "CONTAINS INTERSECTS"),
        (SQUARE, "POINT(10 5)", "INTERSECTS"),
        ("POINT(5 0)", SQUARE, "INTERSECTS"),
        ("POINT(5 5)", "POINT(5 5)", "INTERSECTS"),
        ("POLYGON((10 10, 0 10, 3 3))", SQUARE, "WITHIN INTERSECTS"),
        ("POLYGON((10 10, 0 10, 3 30))", SQUARE, "INTERSECTS"),
        ("POLYGON((-9 -9, -9 30, 30 30, 30 -9), (-1 -1, -1 11, 11 11, 11 -1))", SQUARE, "DISJOINT"),
    ] {
        for coordinates in ["FLAT", "SPHERICAL"] {
            assert_eq!(relations(coordinates, stored, asked), expected, "{coordinates} {stored} {asked}");
        }
    }
}

#[test]
fn a_spherical_edge_is_a_geodesic() {
    for (west, east) in [(13.0, 13.5), (-20.0, 10.0), (170.0, -165.0)] {
        let polygon = format!("POLYGON(({west} 10, {west} 50, {east} 51, {east} 10))");
        let on_edge = Geodesic.point_at_ratio_between(Point::new(west, 50.0), Point::new(east, 51.0), 0.6);
        // The offsets are about a metre.
        for (offset, expected) in [(-1e-5, "WITHIN INTERSECTS"), (1e-5, "DISJOINT")] {
            let point = format!("POINT({} {})", on_edge.x(), on_edge.y() + offset);
            assert_eq!(relations("SPHERICAL", &point, &polygon), expected, "{point} {polygon}");
        }
    }
}

#[test]
fn a_polar_polygon_fails_only_the_queries_near_it() {
    let cap = "POLYGON((0 80, 120 80, -120 80))";
    assert_eq!(relations("SPHERICAL", cap, SQUARE), "DISJOINT");
    assert!(relations("SPHERICAL", cap, "POINT(5 89)").starts_with("ERR key `k`"));
    assert!(relations("SPHERICAL", SQUARE, cap).contains("pole"));
}

#[test]
fn a_bad_shape_is_neither_indexed_nor_searched_for() {
    let zigzag: String = (0..4_000).map(|y| format!("{} {y},", y % 2)).collect();
    for shape in [
        "POINT(1)",
        "POINT(1 1) more",
        "POINT(1e999 0)",
        "POLYGON(EMPTY)",
        "POLYGON((0 0, 1 1, 1 0, 0 1, 0 0))",
        "LINESTRING(0 0, 1 1)",
        &"GEOMETRYCOLLECTION(".repeat(10_000),
        &format!("POLYGON(({zigzag} -1 4000, -1 0))"),
    ] {
        assert_eq!(relations("FLAT", shape, SQUARE), "", "{shape:.40}");
        assert!(relations("FLAT", SQUARE, shape).starts_with("ERR"), "{shape:.40}");
    }
}
