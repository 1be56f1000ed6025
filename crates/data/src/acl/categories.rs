//! Decides which categories a command belongs to.

use crate::acl::additions::was_added;
use crate::table::{Family, Flags, Spec};

/// The ACL categories, which family and flags decide.
pub fn categories(spec: &Spec) -> impl Iterator<Item = &'static str> {
    let has = |flag| spec.flags.contains(flag);
    let runs = !has(Flags::CONTAINER) || spec.arity == -1;
    let of = |family| runs && spec.family == family;
    let of_connection = matches!(
        spec.container().unwrap_or(spec.name),
        "command" | "readonly" | "readwrite" | "wait" | "waitaof" | "asking"
    );
    let sorts = spec.has_patterns;
    let all = [
        ((of(Family::Generic) && !sorts && !of_connection) || spec.is_keyspace_wide(), "@keyspace"),
        (has(Flags::READONLY) && !of(Family::Scripting), "@read"),
        (has(Flags::WRITE), "@write"),
        (sorts, "@set"),
        (sorts, "@sortedset"),
        (sorts, "@list"),
        spec.family.type_category().map_or((false, ""), |category| (runs, category)),
        (has(Flags::PUBSUB), "@pubsub"),
        (
            has(Flags::ADMIN) || matches!(spec.name, "role" | "lastsave") || was_added(spec, "@admin"),
            "@admin",
        ),
        (has(Flags::FAST), "@fast"),
        (!has(Flags::FAST), "@slow"),
        (has(Flags::BLOCKING) || was_added(spec, "@blocking"), "@blocking"),
        (has(Flags::DANGEROUS) || was_added(spec, "@dangerous"), "@dangerous"),
        (of(Family::Connection) || of_connection, "@connection"),
        (of(Family::Transactions), "@transaction"),
        (of(Family::Scripting), "@scripting"),
    ];
    all.into_iter().filter(|&(given, _)| given).map(|(_, name)| name)
}
