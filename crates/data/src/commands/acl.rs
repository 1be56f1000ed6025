//! Rows of the `ACL` command: ids 864 to 895.

use super::*;

const CHANGES_USERS: Flags = OPERATOR.and(Flags::NO_MULTI);
const CLUSTER_WIDE: &str = "Applies to the whole cluster and is durable. Not allowed inside `MULTI`.";
const RULE_ORDER: &str = "Command rules are listed in the order they were given.";

#[rustfmt::skip]
pub(crate) const ROWS: &[Spec] = &[
    row!(864 "acl" -2, Flags::CONTAINER, NONE &[], Server "6.0.0" "as its subcommands",
        "Manages users and their permissions.", "", &[], Node),
    row!(865 "acl|setuser" -3, CHANGES_USERS, NONE &[], Server "6.0.0" "O(N) in rules",
        "Creates or changes a user.", "username [rule ...]", &[], Node).differs(CLUSTER_WIDE),
    row!(866 "acl|deluser" -3, CHANGES_USERS, NONE &[], Server "6.0.0" "O(N) in users",
        "Deletes users and closes their connections.", "username ...", &[], Node).differs(CLUSTER_WIDE),
    row!(867 "acl|getuser" 3, OPERATOR, NONE &[], Server "6.0.0" "O(N) in rules",
        "Returns a user's rules.", "username", &[], Node).differs(RULE_ORDER),
    row!(868 "acl|list" 2, OPERATOR, NONE &[], Server "6.0.0" "O(N) in users",
        "Lists all users with their rules.", "", &[], Node).differs(RULE_ORDER),
    row!(869 "acl|users" 2, OPERATOR, NONE &[], Server "6.0.0" "O(N) in users",
        "Lists the user names.", "", &[], Node),
    row!(870 "acl|whoami" 2, CONNECTION, NONE &[], Server "6.0.0" "O(1)",
        "Returns the connection's user.", "", &[], Node),
    row!(871 "acl|cat" -2, CONNECTION, NONE &[], Server "6.0.0" "O(N) in commands",
        "Lists the categories, or the commands of one.", "[category]", &[], Node),
    row!(872 "acl|genpass" -2, CONNECTION, NONE &[], Server "6.0.0" "O(1)",
        "Generates a random password.", "[bits]", &[], Node),
    row!(873 "acl|dryrun" -4, OPERATOR, NONE &[], Server "7.0.0" "O(N) in keys and patterns",
        "Tells whether a user may run a command.", "username command [arg ...]", &[], Node),
    row!(874 "acl|log" -2, OPERATOR, NONE &[], Server "6.0.0" "O(N) in entries",
        "Lists or clears the recent denials of this node's clients.", "[count | RESET]", &[], Node),
    row!(875 "acl|save" 2, OPERATOR, NONE &[], Server "6.0.0" "O(1)",
        "Confirms that the users are stored.", "", &[], Node)
        .differs("Does nothing: every change is already durable."),
    row!(876 "acl|load" 2, OPERATOR, NONE &[], Server "6.0.0" "O(1)",
        "Reloads the users from a file.", "", &[], Node)
        .differs("Always fails: there is no ACL file."),
    row!(877 "acl|help" 2, ALWAYS, NONE &[], Server "6.0.0" "O(1)",
        "Lists the subcommands of ACL.", "", &[], Node),
];
