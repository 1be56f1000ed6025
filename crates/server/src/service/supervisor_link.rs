//! A core's end of the connection to its supervisor.

use std::ffi::OsString;
use std::io::{self, Read};
use std::net::TcpListener;
use std::os::fd::{AsFd, OwnedFd};
use std::os::unix::ffi::OsStringExt;
use std::os::unix::net::UnixStream;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, MutexGuard};
use std::thread;

use rustix::fs::{FileType, fstat};
use rustix::net::SendFlags;
use serde::de::DeserializeOwned;

use super::{
    HEARTBEAT_INTERVAL, Notice, SHUTDOWN, SettingsFiles, Stage, Startup, SuppliedCertificates, passing,
};

/// What a core has from its supervisor. It outlasts the runs of the node in this process.
#[derive(Clone, Debug)]
pub struct SupervisorLink(Arc<Shared>);

#[derive(Debug)]
struct Shared {
    stream: UnixStream,
    queue: OwnedFd,
    /// The host's admin port, which only the first core gets.
    admin: Option<TcpListener>,
    certificates: Option<SuppliedCertificates>,
    /// Heartbeats are sent under this lock, so that none overtakes a change.
    activity: Mutex<Activity>,
    is_released: AtomicBool,
}

#[derive(Default, Debug)]
struct Activity {
    is_in_event_loop: bool,
    takes_clients: bool,
    has_met_siblings: bool,
    /// It stays set, because the process ends after a planned stop.
    is_drained: bool,
}

impl Activity {
    fn stage(&self) -> Stage {
        match (self.is_in_event_loop, self.takes_clients) {
            (false, _) => Stage::OutsideEventLoop,
            (true, _) if self.is_drained => Stage::Drained,
            (true, false) => Stage::Running,
            (true, true) if self.has_met_siblings => Stage::TakingClients,
            (true, true) => Stage::LastResort,
        }
    }
}

impl SupervisorLink {
    /// Receives the settings on standard input, and starts the heartbeats. `on_close` is called once the supervisor has ended.
    ///
    /// Returns `None` under the supervisor of an earlier release, which may start this executable after an upgrade of the package.
    ///
    /// # Errors
    /// The system's, or the supervisor has ended.
    pub fn attach(on_close: fn()) -> io::Result<Option<(SupervisorLink, SettingsFiles)>> {
        let input = io::stdin().as_fd().try_clone_to_owned()?;
        if FileType::from_raw_mode(fstat(&input)?.st_mode) != FileType::Socket {
            return Ok(None);
        }
        let stream = UnixStream::from(input);
        let mut descriptors = passing::receive(&stream)?.1.into_iter();
        let queue = descriptors.next().ok_or_else(|| io::Error::other("it has sent no queue of clients"))?;
        let admin = descriptors.next().map(TcpListener::from);
        let Startup { files, certificates } = read_message(&stream)?;
        let certificates = certificates.map(SuppliedCertificates::new);
        let shared = Shared {
            stream,
            queue,
            admin,
            certificates,
            activity: Mutex::default(),
            is_released: AtomicBool::new(false),
        };
        let link = SupervisorLink(Arc::new(shared));

        let reader = link.clone();
        thread::Builder::new().name("supervisor".to_owned()).spawn(move || {
            reader.follow_notices();
            on_close();
        })?;
        let sender = link.clone();
        thread::Builder::new()
            .name("heartbeat".to_owned())
            .spawn(move || sender.beat_outside_event_loop())?;
        let files = files.into_iter().map(|(path, text)| (OsString::from_vec(path).into(), text));
        Ok(Some((link, files.collect())))
    }

    pub(crate) fn certificates(&self) -> Option<SuppliedCertificates> {
        self.0.certificates.clone()
    }

    pub(crate) fn admin_listener(&self) -> Option<io::Result<TcpListener>> {
        self.0.admin.as_ref().map(TcpListener::try_clone)
    }

    pub(crate) fn queue(&self) -> io::Result<OwnedFd> {
        self.0.queue.try_clone()
    }

    /// Until the result is dropped, only [`SupervisorLink::beat`] sends heartbeats.
    pub(crate) fn enter_event_loop(&self) -> Announcement {
        Announcement::new(self, |activity| &mut activity.is_in_event_loop)
    }

    /// Until the result is dropped, the supervisor passes clients to this core.
    pub(crate) fn ask_for_clients(&self) -> Announcement {
        Announcement::new(self, |activity| &mut activity.takes_clients)
    }

    /// Until the result is dropped, this core gets its turn among those that take clients. Otherwise it is their last resort.
    pub(crate) fn announce_siblings_met(&self) -> Announcement {
        Announcement::new(self, |activity| &mut activity.has_met_siblings)
    }

    pub(crate) fn beat(&self) {
        self.send(&self.activity());
    }

    /// Lets the supervisor close the host's ports now, and not only after this process has ended.
    pub(crate) fn announce_shutdown(&self) {
        self.send_byte(SHUTDOWN);
    }

    /// Says that this stopping core has answered its clients. Only the first call sends a heartbeat.
    pub(crate) fn announce_drained(&self) {
        let mut activity = self.activity();
        if !activity.is_drained {
            activity.is_drained = true;
            self.send(&activity);
        }
    }

    /// Whether the supervisor lets this drained core end.
    pub(crate) fn is_released(&self) -> bool {
        self.0.is_released.load(Ordering::Relaxed)
    }

    fn activity(&self) -> MutexGuard<'_, Activity> {
        self.0.activity.lock().expect("nothing panics with this lock")
    }

    fn send(&self, activity: &Activity) {
        self.send_byte(activity.stage() as u8);
    }

    fn send_byte(&self, byte: u8) {
        // It fails only while the supervisor is paused, or after its end.
        let _ = rustix::net::send(&self.0.stream, &[byte], SendFlags::DONTWAIT);
    }

    fn beat_outside_event_loop(&self) {
        loop {
            thread::sleep(HEARTBEAT_INTERVAL);
            let activity = self.activity();
            if !activity.is_in_event_loop {
                self.send(&activity);
            }
        }
    }

    /// Returns once the supervisor has ended.
    fn follow_notices(&self) {
        while let Ok(notice) = read_message(&self.0.stream) {
            match notice {
                Notice::Certificates(contents) => {
                    self.0.certificates.as_ref().expect("only a service with TLS renews").replace(contents);
                }
                Notice::Release => self.0.is_released.store(true, Ordering::Relaxed),
            }
        }
    }
}

/// Keeps one flag of the core's activity set. The supervisor learns of both changes at once.
pub(crate) struct Announcement {
    link: SupervisorLink,
    flag: fn(&mut Activity) -> &mut bool,
}

impl Announcement {
    fn new(link: &SupervisorLink, flag: fn(&mut Activity) -> &mut bool) -> Announcement {
        let announcement = Announcement { link: link.clone(), flag };
        announcement.set(true);
        announcement
    }

    fn set(&self, value: bool) {
        let mut activity = self.link.activity();
        *(self.flag)(&mut activity) = value;
        self.link.send(&activity);
    }
}

impl Drop for Announcement {
    fn drop(&mut self) {
        self.set(false);
    }
}

fn read_message<T: DeserializeOwned>(mut stream: &UnixStream) -> io::Result<T> {
    let mut length = [0; size_of::<usize>()];
    stream.read_exact(&mut length)?;
    let mut message = vec![0; usize::from_ne_bytes(length)];
    stream.read_exact(&mut message)?;
    postcard::from_bytes(&message).map_err(|_| io::Error::other("the message is malformed"))
}
