//! Starts cores from the supervisor's own executable, even after a package upgrade has replaced its file.

use std::os::fd::OwnedFd;
use std::os::unix::fs::MetadataExt;
use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};
use std::process::{Child, Command};
use std::{env, fs, io};

/// On Linux, this is the file that a process runs, whether or not it still has a name.
const OWN_EXECUTABLE: &str = "/proc/self/exe";

pub(super) struct Program {
    path: PathBuf,
    inode: u64,
}

impl Program {
    pub(super) fn locate() -> io::Result<Program> {
        let own = Path::new(OWN_EXECUTABLE);
        let path = if own.exists() { own.to_owned() } else { env::current_exe()? };
        let inode = fs::metadata(&path)?.ino();
        Ok(Program { path, inode })
    }

    /// `input` is the core's connection to the supervisor.
    pub(super) fn spawn(&self, number: u8, count: u8, input: OwnedFd) -> io::Result<Child> {
        if self.path != Path::new(OWN_EXECUTABLE) && fs::metadata(&self.path)?.ino() != self.inode {
            return Err(io::Error::other("the executable has been replaced: restart the service"));
        }
        let mut arguments = env::args_os();
        let mut command = Command::new(&self.path);
        command.arg0(arguments.next().unwrap_or_default());
        command.args(arguments).arg(format!("--core={number}/{count}"));
        // In a process group of its own, it does not get the terminal's Ctrl-C as well as the supervisor's signal.
        command.stdin(input).process_group(0).spawn()
    }
}

/// Gives a core its supervisor's name in `ps` and `top`, where Linux would call it `exe`.
pub(crate) fn adopt_supervisor_name() {
    if let Ok(name) = fs::read_to_string(format!("/proc/{}/comm", std::os::unix::process::parent_id())) {
        // The name is only for display.
        let _ = fs::write("/proc/self/comm", name.trim_end());
    }
}
