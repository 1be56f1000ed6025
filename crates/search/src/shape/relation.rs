//! The relations that a query can ask for, also across the antimeridian.

use geo::{Intersects, MapCoords, Rect};

use super::{Charge, Coordinates, Placement, Shape, earth};
use crate::words::Fallible;

/// How a document's shape must lie with respect to the query's. The numbers are those of `FT.EXPLAIN`.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Relation {
    Contains = 1,
    Within,
    Disjoint,
    Intersects,
}

impl Relation {
    pub(crate) const NAMES: &[(&str, Relation)] = &[
        ("WITHIN", Relation::Within),
        ("CONTAINS", Relation::Contains),
        ("INTERSECTS", Relation::Intersects),
        ("DISJOINT", Relation::Disjoint),
    ];
}

impl Coordinates {
    /// Whether the shape with this [term](Shape::term) can have a point in common with another.
    pub(crate) fn may_meet(self, term: [f64; 5], other: &Shape) -> bool {
        let [_, west, south, east, north] = term;
        self.overlaps(Rect::new((west, south), (east, north)), other.bounds).contains(&true)
    }

    /// Whether two bounds overlap as they are, after a turn of the first around the Earth, and after one of the second.
    fn overlaps(self, first: Rect, second: Rect) -> [bool; 3] {
        let wraps = self == Coordinates::Spherical;
        [
            first.intersects(&second),
            wraps && first.map_coords(earth::turned).intersects(&second),
            wraps && second.map_coords(earth::turned).intersects(&first),
        ]
    }

    pub(crate) fn holds(
        self,
        own: &Shape,
        relation: Relation,
        wanted: &Shape,
        charge: Charge<'_>,
    ) -> Fallible<bool> {
        Ok(match relation {
            Relation::Within => self.place(own, wanted, charge)? == Placement::Within,
            Relation::Contains => self.place(wanted, own, charge)? == Placement::Within,
            Relation::Intersects => self.place(own, wanted, charge)? != Placement::Apart,
            Relation::Disjoint => self.place(own, wanted, charge)? == Placement::Apart,
        })
    }

    fn place(self, first: &Shape, second: &Shape, charge: Charge<'_>) -> Fallible<Placement> {
        let [as_they_are, with_first_turned, with_second_turned] = self.overlaps(first.bounds, second.bounds);
        let mut placement = Placement::Apart;
        if as_they_are {
            placement = first.outline.place(&second.outline, self, charge)?;
        }
        if with_first_turned {
            let turned = earth::turned_outline(&first.outline);
            placement = placement.max(turned.place(&second.outline, self, charge)?);
        }
        if with_second_turned {
            let turned = earth::turned_outline(&second.outline);
            placement = placement.max(first.outline.place(&turned, self, charge)?);
        }
        Ok(placement)
    }
}
