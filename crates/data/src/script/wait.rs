//! `WAIT` and `WAITAOF` in a script. As in Redis, they never block there. A script's writes are replicated only after it
//! has ended, so every count is zero.

use keypact_resp::{ErrorReply, Value};

use crate::Command;
use crate::arguments::{argument, error, integer_at, non_negative, require};
use crate::integer::integer;

/// The first cluster version whose scripts may call these commands.
pub(super) const WAIT_VERSION: u32 = 4;

pub(super) fn wait(command: &Command) -> Result<Value, ErrorReply> {
    let arguments = command.arguments();
    let first = integer_at(arguments, 1)?;
    let reply = if command.spec().name == "waitaof" {
        require((0..=1).contains(&first), "value is out of range, value must between 0 and 1")?;
        non_negative(argument(arguments, 2))?;
        Value::Array(vec![Value::Integer(0); 2])
    } else {
        Value::Integer(0)
    };
    let timeout_ms = integer(argument(arguments, arguments.len() - 1));
    require(
        timeout_ms.ok_or(error("timeout is not an integer or out of range"))? >= 0,
        "timeout is negative",
    )?;
    Ok(reply)
}
