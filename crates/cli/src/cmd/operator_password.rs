//! `keypact operator-password`: the way back in after ACL changes have locked everyone out.

use std::path::PathBuf;

use clap::Args;
use keypact_server::Identity;

use crate::failure::Failure;
use crate::output::{say, say_json};

const AFTER: &str = "\
Example:
  REDISCLI_AUTH=$(keypact operator-password) redis-cli -p 7001 --user keypact-operator ACL LIST

This user may do everything, and ACL commands cannot change it. The node may be running.";

/// Print the password of the built-in user keypact-operator
#[derive(Args)]
#[command(after_help = AFTER)]
pub(crate) struct OperatorPassword {
    /// The directory of any node, or its data directory
    #[arg(long, default_value = "./keypact-data/node-1")]
    dir: PathBuf,
    /// Print JSON
    #[arg(long)]
    json: bool,
}

impl OperatorPassword {
    pub(crate) fn run(self) -> Result<(), Failure> {
        let data = Some(self.dir.join("data")).filter(|data| data.is_dir()).unwrap_or(self.dir);
        let identity = keypact_server::peek_identity(&data).map_err(Failure::cannot)?;
        let identity = identity
            .ok_or_else(|| Failure::cannot(format!("{} is not a node's directory", data.display())))?;
        let password =
            identity.operator_password().ok_or_else(|| Failure::cannot("this cluster has no secret"))?;
        if self.json {
            return say_json(&serde_json::json!({ "user": Identity::OPERATOR, "password": password }));
        }
        say(password);
        Ok(())
    }
}
