//! Rows of the commands for client-side caching: ids 1740 to 1759.

use super::*;

#[rustfmt::skip]
pub(crate) const ROWS: &[Spec] = &[
    row!(1740 "client|tracking" -3, CONNECTION, NONE &[], Connection "6.0.0" "O(1)",
        "Turns invalidation messages for a client-side cache on or off.",
        "ON | OFF [REDIRECT client-id] [PREFIX prefix [PREFIX prefix ...]] [BCAST] [OPTIN] [OPTOUT] [NOLOOP]", &[], Node)
        .differs("A failover invalidates the whole cache; see [Client-side caching](../build/caching.md#client-side-caching)."),
    row!(1742 "client|getredir" 2, CONNECTION, NONE &[], Connection "6.0.0" "O(1)",
        "Returns the id of the client that gets this connection's invalidations.", "", &[], Node),
    row!(1743 "client|trackinginfo" 2, CONNECTION, NONE &[], Connection "6.2.0" "O(1)",
        "Describes the connection's tracking.", "", &[], Node),
];
