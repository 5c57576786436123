//! A served volume that is full of data, and the check that an attack has not changed it.

use support::configuration::Configuration;
use support::guest::{Guest, Options};
use support::pattern::pattern;
use support::request::{HEADER, OK, Request, UNTOUCHED};
use support::ring::{Descriptor, Outcome};
use support::served::Served;
use support::volume::Volume;

/// Bytes in the volume.
pub const SIZE: u64 = 4 << 20;
/// Where hostile tests may write. Nothing else may change.
pub const PLAYGROUND: u64 = 2 << 20;
/// How long the playground is.
pub const PLAYGROUND_LENGTH: usize = 256 << 10;

/// A volume under attack.
pub struct Fixture {
    /// The volume, full of [`content`].
    pub volume: Volume,
    /// Its server.
    pub served: Served,
    before: Vec<u8>,
}

impl Fixture {
    /// Serves a volume of the usual configuration and fills it.
    pub fn new() -> Self {
        Self::of(Configuration::USUAL)
    }

    /// The same in another configuration.
    pub fn of(configuration: Configuration) -> Self {
        let volume = Volume::create(configuration, SIZE);
        let served = Served::start_with(&volume, &["--queues", "16"]);
        let mut guest = served.guest();
        guest.write(0, &content());
        guest.flush();
        drop(guest);
        Self { before: volume.data(), volume, served }
    }

    /// A front end with two queues of 64, the second of which is to keep working.
    pub fn guest(&self) -> Guest {
        self.served.guest_as(OPTIONS)
    }

    /// Checks that the server lives and serves the next front end well, and that nothing outside
    /// the playground has changed.
    pub fn assert_unharmed(&mut self) {
        self.served.assert_alive();
        let mut guest = self.served.guest_as(OPTIONS);
        let start = PLAYGROUND as usize;
        let end = start + PLAYGROUND_LENGTH;
        let content = content();
        for (offset, expected) in [(0, &content[..start]), (end, &content[end..])] {
            let read = guest.read(offset as u64, expected.len());
            assert!(read == expected, "the content changed after byte {offset}");
        }
        let data = pattern(77, PLAYGROUND_LENGTH);
        guest.write(PLAYGROUND, &data);
        let read = guest.done(1, &Request::read(PLAYGROUND, 4096));
        assert!(read == data[..4096]);
        guest.flush();
        drop(guest);
        let after = self.volume.data();
        assert!(after[..start] == self.before[..start]);
        assert!(after[end..] == self.before[end..]);
        self.volume.assert_image(&after, PLAYGROUND, &data);
        self.served.assert_alive();
    }
}

const OPTIONS: Options = Options::CLOUD_HYPERVISOR.queues(2).queue_size(64);

/// What the volume holds.
pub fn content() -> Vec<u8> {
    pattern(99, SIZE as usize)
}

/// The outcome of a chain.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Answer {
    /// The device completed it, with this in the status byte that the test has named.
    Status(u8),
    /// The device stopped the ring.
    Stopped,
}

impl Answer {
    /// Fails the test if the device reports success.
    pub fn assert_refused(self) {
        assert_ne!(self, Self::Status(OK), "the device took it");
    }

    /// Fails the test unless the device answered with `status`.
    pub fn assert_status(self, status: u8) {
        assert_eq!(self, Self::Status(status));
    }
}

/// The parts of a request that a test puts together as it likes.
pub struct Parts {
    /// A descriptor of the header.
    pub header: Descriptor,
    /// A buffer of 4096 bytes, as the device reads it.
    pub data: Descriptor,
    /// The same, as the device writes it.
    pub room: Descriptor,
    /// A descriptor of the status byte.
    pub status: Descriptor,
}

/// What a hostile guest does beyond a usual one.
pub trait HostileGuest {
    /// Puts a request's parts in memory: its data is what the disk does not hold anywhere.
    fn parts(&mut self, request: &Request<'_>) -> Parts;

    /// Sends a chain on the first queue and returns the outcome.
    fn send(&mut self, chain: &[Descriptor], status: Descriptor) -> Answer;

    /// Notifies the device of what is on the first queue and waits for one answer.
    fn answer(&mut self, status: Descriptor) -> Answer;

    /// Checks that the second queue still works.
    fn assert_second_queue_works(&mut self);

    /// Starts the first ring anew, as a guest's driver does after a reset, and uses it.
    fn assert_first_queue_recovers(&mut self);
}

impl HostileGuest for Guest {
    fn parts(&mut self, request: &Request<'_>) -> Parts {
        let header = self.memory.allocate(HEADER, 16);
        self.memory.write(header, &request.header());
        let data = self.memory.allocate(4096, 4096);
        self.memory.write(data, &pattern(13, 4096));
        let status = self.memory.allocate(1, 1);
        self.memory.write(status, &[UNTOUCHED]);
        Parts {
            header: Descriptor::readable(header, HEADER as u32),
            data: Descriptor::readable(data, 4096),
            room: Descriptor::writable(data, 4096),
            status: Descriptor::writable(status, 1),
        }
    }

    fn send(&mut self, chain: &[Descriptor], status: Descriptor) -> Answer {
        let ring = &mut self.rings[0];
        ring.add(&self.memory, chain).expect("room on the ring");
        self.answer(status)
    }

    fn answer(&mut self, status: Descriptor) -> Answer {
        let ring = &mut self.rings[0];
        ring.kick_always();
        match ring.outcome(&self.memory) {
            Outcome::Used(_) => Answer::Status(self.memory.read(status.address, 1)[0]),
            Outcome::Stopped => Answer::Stopped,
        }
    }

    fn assert_second_queue_works(&mut self) {
        let read = self.done(1, &Request::read(0, 4096));
        assert!(read == content()[..4096], "the second queue reads nonsense");
    }

    fn assert_first_queue_recovers(&mut self) {
        self.stop_queue(0);
        self.stop_queue(1);
        self.activate();
        let read = self.done(0, &Request::read(4096, 4096));
        assert!(read == content()[4096..8192], "the first queue is lost");
    }
}
