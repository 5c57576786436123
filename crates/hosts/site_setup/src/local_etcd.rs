//! etcd on this host: its settings, its data and its service.
//!
//! The settings name other members only until etcd has started once. Afterwards an etcd that has lost its data fails
//! to start. Otherwise it would found an empty etcd, or vote without its log.

use std::path::{Path, PathBuf};

use nix::unistd::User;

use crate::error::{ForeignEtcd, of_file};
use crate::etcd_program::{EtcdProgram, Version, is_own_unit};
use crate::files::{self, PUBLIC};
use crate::news::Generation;
use crate::node::{CLIENT_PORT, PEER_PORT};
use crate::raft_log::RaftRoles;
use crate::seating::Seating;
use crate::secrets::certificate_paths;
use crate::{SiteError, SiteFiles, SiteNode, revocation, room};
use host_disks::systemd::State;
use host_disks::{Host, Service};
use manager::ViewPlace;
use manager::options::EtcdOptions;
use process::durable::{move_durably, remove_durably};
use view_store::membership::{EtcdMember, EtcdSurvey};

/// The etcd of this host.
pub(crate) struct LocalEtcd<'a> {
    files: SiteFiles,
    node: &'a SiteNode,
    service: Service,
}

/// What etcd does if it starts without data.
enum FirstStart<'a> {
    /// It founds an etcd with one member.
    Found,
    /// It founds an etcd that no earlier member takes for its own, on a port that no other host knows.
    FoundUnseen(Generation),
    /// It joins these members, among which it is listed.
    Join(&'a [EtcdMember]),
    Fail,
}

impl<'a> LocalEtcd<'a> {
    pub fn new(host: &Host, node: &'a SiteNode) -> LocalEtcd<'a> {
        let service = Service::new(host.systemd.clone(), "etcd".to_owned());
        LocalEtcd { files: SiteFiles::new(&host.root), node, service }
    }

    /// The user as which etcd runs.
    pub fn user() -> Result<User, SiteError> {
        User::from_name("etcd").ok().flatten().ok_or(SiteError::NoEtcd)
    }

    /// Fails unless etcd is installed, and is sealblk's or was never used. Debian starts an empty etcd on `localhost`.
    pub fn check_free(&self) -> Result<(), SiteError> {
        EtcdProgram::find()?.version()?;
        if self.is_own()? {
            return Ok(());
        }
        if has_settings(&files::read(&self.settings_file())?.unwrap_or_default()) {
            return Err(ForeignEtcd::Settings(self.settings_file()).into());
        }
        for property in ["FragmentPath", "DropInPaths"] {
            let paths = self.service.property(property)?;
            let is_by_hand = |path: &&str| path.starts_with("/etc/") && path.contains("/etcd.service");
            if let Some(path) =
                paths.split(' ').filter(is_by_hand).find(|path| !is_own_unit(&self.files, Path::new(path)))
            {
                return Err(ForeignEtcd::Unit(path.to_owned()).into());
            }
        }
        self.check_debians_etcd_is_empty()
    }

    /// Gives the etcd on the path a user and a unit. The etcd of a member stays as it is.
    pub fn provide_unit(&self) -> Result<(), SiteError> {
        if self.has_data()? {
            return Ok(());
        }
        EtcdProgram::find()?.provide_unit(&self.files, &self.service)
    }

    /// Whether sealblk has written etcd's settings.
    pub fn is_own(&self) -> Result<bool, SiteError> {
        Ok(files::read(&self.settings_file())?.is_some_and(|settings| settings.starts_with(HEADING)))
    }

    fn check_debians_etcd_is_empty(&self) -> Result<(), SiteError> {
        let data = self.files.root.below(DEBIANS_DATA);
        if !self.service.state()?.is_active {
            return if files::exists(&data)? { Err(ForeignEtcd::Unseen(data).into()) } else { Ok(()) };
        }
        let place: manager::ViewPlace = DEBIANS_ETCD.parse().map_err(manager::ManagerError::usage)?;
        let mut members = place.membership(&EtcdOptions::default()).expect("the place is an etcd");
        if members.was_used()? { Err(ForeignEtcd::Keys.into()) } else { Ok(()) }
    }

    /// Makes this host's etcd sealblk's. It stays off until the host gets a seat.
    pub fn take_over(&self) -> Result<(), SiteError> {
        if self.has_data()? {
            return Ok(());
        }
        self.write_settings(&FirstStart::Fail)?;
        Ok(self.service.disable_and_stop()?)
    }

    /// Starts the first member of a new etcd.
    pub fn found(&self) -> Result<(), SiteError> {
        self.start(&FirstStart::Found)
    }

    /// Starts the first member of an etcd that is to be filled, and returns the way to it. The data of an earlier attempt goes.
    pub fn found_unseen(&self, generation: Generation) -> Result<ViewPlace, SiteError> {
        self.service.disable_and_stop()?;
        files::remove_folder(&self.data())?;
        self.write_settings(&FirstStart::FoundUnseen(generation))?;
        self.service.enable_and_start()?;
        let view = format!("etcd:{}", self.node.address.url(UNSEEN_PORT));
        Ok(view.parse().map_err(manager::ManagerError::usage)?)
    }

    /// Lets the member listen on the usual port.
    pub fn open_to_all(&self) -> Result<(), SiteError> {
        self.write_settings(&FirstStart::Fail)?;
        Ok(self.service.restart()?)
    }

    /// Lets the member listen on the node's address, which has changed. The member waits for the others in the background.
    pub fn listen_anew(&self) -> Result<(), SiteError> {
        self.write_settings(&FirstStart::Fail)?;
        if self.has_data()? {
            self.end_at_once()?;
            self.service.start_in_background()?;
        }
        Ok(())
    }

    /// Stops etcd by a kill, which its data survives. With connections to addresses that are gone, etcd may not end before
    /// systemd's time limit.
    fn end_at_once(&self) -> Result<(), SiteError> {
        self.service.stop_in_background()?;
        // This fails if etcd has ended already.
        let _ = self.service.kill();
        Ok(self.service.stop()?)
    }

    /// Adds the settings that an earlier release has not written. Those that a person has changed stay.
    pub fn add_missing_settings(&self) -> Result<(), SiteError> {
        revocation::create_missing_list(&self.files)?;
        self.turn_start_check_off()?;
        let earlier = self.without_other_names(&files::read(&self.settings_file())?.unwrap_or_default());
        let mut missing = self.own_settings(&FirstStart::Fail);
        missing.retain(|(name, _)| !earlier.contains(&format!("ETCD_{name}=")));
        if missing.is_empty() || !earlier.starts_with(HEADING) {
            return Ok(());
        }
        let added: String = missing.iter().map(|(name, value)| format!("ETCD_{name}={value}\n")).collect();
        files::write(&self.files.restart_due(), "", PUBLIC, None)?;
        files::write(&self.settings_file(), &format!("{}\n{added}", earlier.trim_end()), PUBLIC, None)
    }

    /// Turns off the check that release 0.9.0 has turned on. That needs no restart.
    fn turn_start_check_off(&self) -> Result<(), SiteError> {
        let earlier = files::read(&self.settings_file())?.unwrap_or_default();
        let settings = earlier.replace(&format!("{START_CHECK}=true"), &format!("{START_CHECK}=false"));
        if settings == *earlier || !earlier.starts_with(HEADING) {
            return Ok(());
        }
        files::write(&self.settings_file(), &settings, PUBLIC, None)
    }

    /// Whether etcd runs with other settings or authorities than its files have.
    pub fn is_restart_due(&self) -> Result<bool, SiteError> {
        files::exists(&self.files.restart_due())
    }

    pub fn restart_if_due(&self) -> Result<(), SiteError> {
        if !self.is_restart_due()? {
            return Ok(());
        }
        if matches!(self.service.property("ActiveState")?.as_str(), "active" | "activating") {
            log::info!("restarting etcd for its new settings");
            self.end_at_once()?;
            self.service.start_in_background()?;
        }
        remove_durably(&self.files.restart_due()).map_err(of_file(&self.files.restart_due()))
    }

    /// Starts the member that `members` list for this host.
    pub fn join(&self, members: &[EtcdMember]) -> Result<(), SiteError> {
        self.start(&FirstStart::Join(members))
    }

    fn start(&self, first_start: &FirstStart<'_>) -> Result<(), SiteError> {
        self.write_settings(first_start)?;
        self.service.enable_and_start()?;
        self.write_settings(&FirstStart::Fail)
    }

    /// Finishes a start that was interrupted, and starts an etcd that has failed, as before the network is up. An etcd
    /// that an administrator has stopped stays off. Returns whether etcd had failed.
    pub fn keep_running(&self) -> Result<bool, SiteError> {
        if !self.has_data()? {
            return Ok(false);
        }
        let settings = files::read(&self.settings_file())?.unwrap_or_default();
        if settings.contains(FIRST_START) {
            self.write_settings(&FirstStart::Fail)?;
        }
        if settings.contains(TOKEN) {
            self.service.restart_in_background()?;
        }
        let has_failed = self.service.property("ActiveState")? == "failed";
        if has_failed {
            log::info!("starting etcd, which has failed");
            if room::is_short(&self.data()) {
                room::free_reserve(&self.data());
            }
            self.service.start_in_background()?;
        } else if let Err(error) = room::set_aside(&self.data()) {
            log::debug!("cannot set space aside for etcd: {error}");
        }
        Ok(has_failed)
    }

    /// Whether a full drive may be the reason why etcd fails.
    pub fn lacks_room(&self) -> bool {
        room::is_short(&self.data())
    }

    /// Whether etcd has the log of a member.
    pub fn has_data(&self) -> Result<bool, SiteError> {
        files::exists(&self.data().join("member/wal"))
    }

    /// The roles in the log of this host's member. `None` unless that log has all changes that a survey has seen.
    pub fn raft_roles(&self, survey: &EtcdSurvey, options: &EtcdOptions) -> Result<Option<RaftRoles>, SiteError> {
        if !survey
            .members
            .iter()
            .any(|member| member.peer_url == self.node.peer_url() && member.votes && member.answers)
        {
            return Ok(None);
        }
        // The member confirms a majority only after it has caught up.
        let place: ViewPlace =
            format!("etcd:{}", self.node.client_url()).parse().map_err(manager::ManagerError::usage)?;
        if !place.membership(options).expect("the place is an etcd").survey()?.has_majority {
            return Ok(None);
        }
        let dir = self.data().join("member");
        RaftRoles::read(&dir).map(Some).map_err(of_file(&dir))
    }

    /// Whether anything is left of a seat.
    pub fn is_in_use(&self) -> Result<bool, SiteError> {
        Ok(files::exists(&self.data())? || self.service.state()? != State::default())
    }

    /// Whether this host has lost its seat, and has not stopped its member yet.
    pub fn is_left_over(&self, seating: &Seating) -> Result<bool, SiteError> {
        Ok(seating.seat_of(self.node).is_none() && self.is_in_use()?)
    }

    /// Stops etcd, and moves its data aside. That replaces the data of the seat before.
    pub fn vacate(&self) -> Result<(), SiteError> {
        self.end_at_once()?;
        self.service.disable_and_stop()?;
        let data = self.data();
        room::free_reserve(&data);
        if !files::exists(&data)? {
            return Ok(());
        }
        // What an etcd without a log has made must not replace the data of a seat.
        if !self.has_data()? {
            return files::remove_folder(&data);
        }
        let old = data.with_extension("old");
        files::remove_folder(&old)?;
        move_durably(&data, &old).map_err(of_file(&data))
    }

    fn write_settings(&self, first_start: &FirstStart<'_>) -> Result<(), SiteError> {
        revocation::create_missing_list(&self.files)?;
        let earlier = self.without_other_names(&files::read(&self.settings_file())?.unwrap_or_default());
        files::write(&self.settings_file(), &self.settings(first_start, &earlier), PUBLIC, None)
    }

    /// The name by which this etcd knows [`SKIP_PEER_ADDRESS`]. 3.6 refuses both names together, and 3.7 has only the later one.
    fn name_of_skip(&self) -> &'static str {
        let version = EtcdProgram::of_unit(&self.files).and_then(|program| program.version());
        let is_later = version.is_ok_and(|version| version >= Version { major: 3, minor: 6 });
        SKIP_PEER_ADDRESS[usize::from(is_later)]
    }

    /// Some settings without the line that is for another version of etcd.
    fn without_other_names(&self, settings: &str) -> String {
        let own = self.name_of_skip();
        let is_other = |line: &str| {
            SKIP_PEER_ADDRESS.iter().any(|name| *name != own && line.starts_with(&format!("ETCD_{name}=")))
        };
        settings.lines().filter(|line| !is_other(line)).map(|line| format!("{line}\n")).collect()
    }

    /// The text of the settings. Other settings in the `earlier` text stay.
    fn settings(&self, first_start: &FirstStart<'_>, earlier: &str) -> String {
        let own = self.own_settings(first_start);
        let mut text = format!("{HEADING}\n");
        if !matches!(first_start, FirstStart::Fail) {
            text += &format!("{FIRST_START}\n");
        }
        for (name, value) in &own {
            text += &format!("ETCD_{name}={value}\n");
        }
        if let FirstStart::FoundUnseen(generation) = first_start {
            text += &format!("{TOKEN}{}\n", generation.token);
        }
        let is_own = |line: &str| {
            line.starts_with(TOKEN) || own.iter().any(|(name, _)| line.starts_with(&format!("ETCD_{name}=")))
        };
        for line in earlier.lines().filter(|line| has_settings(line) && !is_own(line)) {
            text += &format!("{line}\n");
        }
        text
    }

    /// The names and values of the settings that sealblk decides.
    fn own_settings(&self, first_start: &FirstStart<'_>) -> Vec<(&'static str, String)> {
        let address = &self.node.address;
        let client_port = if matches!(first_start, FirstStart::FoundUnseen(_)) { UNSEEN_PORT } else { CLIENT_PORT };
        let revoked = self.files.revocation_list().display().to_string();
        let peer_url = self.node.peer_url();
        let mut peers = vec![format!("{}={peer_url}", self.node.name)];
        if let FirstStart::Join(members) = first_start {
            for member in members.iter().filter(|member| member.peer_url != peer_url) {
                let name = member.name.clone().unwrap_or_else(|| format!("{:x}", member.id.0));
                peers.push(format!("{name}={}", member.peer_url));
            }
        }
        let state =
            if matches!(first_start, FirstStart::Found | FirstStart::FoundUnseen(_)) { "new" } else { "existing" };
        let tls = certificate_paths(&self.files.etcd_certificate());
        let [cert, key, ca] = [tls.cert, tls.key, tls.ca].map(|path| path.display().to_string());
        vec![
            ("NAME", self.node.name.to_string()),
            ("DATA_DIR", self.data().display().to_string()),
            ("LISTEN_CLIENT_URLS", format!("https://{}", address.listener(client_port))),
            ("ADVERTISE_CLIENT_URLS", address.url(client_port)),
            ("LISTEN_PEER_URLS", format!("https://{}", address.listener(PEER_PORT))),
            ("INITIAL_ADVERTISE_PEER_URLS", peer_url),
            ("INITIAL_CLUSTER", peers.join(",")),
            ("INITIAL_CLUSTER_STATE", state.to_owned()),
            ("AUTO_COMPACTION_RETENTION", "1h".to_owned()),
            ("CLIENT_CERT_AUTH", "true".to_owned()),
            ("CERT_FILE", cert.clone()),
            ("KEY_FILE", key.clone()),
            ("TRUSTED_CA_FILE", ca.clone()),
            ("PEER_CLIENT_CERT_AUTH", "true".to_owned()),
            // A host with several addresses may connect from another one than its certificate has.
            (self.name_of_skip(), "true".to_owned()),
            ("PEER_CERT_FILE", cert),
            ("PEER_KEY_FILE", key),
            ("PEER_TRUSTED_CA_FILE", ca),
            ("CLIENT_CRL_FILE", revoked.clone()),
            ("PEER_CRL_FILE", revoked),
            // etcd 3.5.16 leaves promoted members in its database as learners (etcd-io/etcd#19557). 3.6 mends that, but
            // checks this limit first. Earlier releases ignore the setting.
            ("MAX_LEARNERS", "9".to_owned()),
            // The check stops the member that starts, also if another one is damaged. The service compares them instead.
            (START_CHECK, "false".to_owned()),
        ]
    }

    fn settings_file(&self) -> PathBuf {
        self.files.root.below("/etc/default/etcd")
    }

    fn data(&self) -> PathBuf {
        self.files.root.below("/var/lib/etcd/sealblk")
    }
}

/// Whether the text of an environment file has more than comments.
fn has_settings(text: &str) -> bool {
    text.lines().map(str::trim).any(|line| !line.is_empty() && !line.starts_with(['#', ';']))
}

/// The first line of settings that are sealblk's.
const HEADING: &str = "# Written by `sealblk site`, which keeps the settings that you add.";
/// The line that marks the settings for a member's first start.
const FIRST_START: &str = "# This member has not started yet.";
/// The setting from which a new etcd derives its id.
const TOKEN: &str = "ETCD_INITIAL_CLUSTER_TOKEN=sealblk-";
/// The setting by which a member compares itself with the others when it starts.
const START_CHECK: &str = "EXPERIMENTAL_INITIAL_CORRUPT_CHECK";
const UNSEEN_PORT: u16 = 2378;
/// The earlier and the later name of the setting by which etcd takes a peer from any address.
const SKIP_PEER_ADDRESS: [&str; 2] =
    ["EXPERIMENTAL_PEER_SKIP_CLIENT_SAN_VERIFICATION", "PEER_SKIP_CLIENT_SAN_VERIFICATION"];
const DEBIANS_DATA: &str = "/var/lib/etcd/default";
const DEBIANS_ETCD: &str = "etcd:http://localhost:2379,http://127.0.0.1:2379";
