//! `sealblk key save`, `load` and `rotate` for a cluster: the one file that brings its PVCs back.

use std::collections::BTreeSet;
use std::env;
use std::path::Path;

use super::pvc_backups::failed;
use super::{CommandError, ListedCluster};
use crate::cli::backup::is_target_of_job;
use crate::cli::confirm::{check_can_ask, confirm};
use crate::cli::disk::host::this_host;
use crate::cli::key::load::LoadArgs;
use crate::cli::key::rotate::RotateArgs;
use crate::cli::key::saved_file::{self, PassphraseArg, is_stream};
use crate::cli::key::wrapping::SaveArgs;
use crate::cli::key_args::ClusterArgs;
use crate::cli::{CliError, one_line, output, shell_word};
use backup::{Target, TargetPlace};
use csi::controller::SiteError;
use csi::controller::backups::wrap_target;
use csi::controller::wrapping::{ClusterKey, KeyOrigin, ids_of};
use health::status::site::cluster::RecordFacts;
use keys::ring::{KeyId, KeyRing};
use keys::saved::new_wrapping_key;
use manager::words::counted;

/// The cluster that a command for a whole site is meant for.
pub struct WholeCluster(pub(super) ClusterKey);

/// What a wrapping key was seen to open.
#[derive(Default)]
struct Reach {
    lines: Vec<String>,
    /// What the key should open, and was not seen to.
    failures: Vec<String>,
    /// True if some backups need another wrapping key.
    has_other_keys: bool,
    /// What a person has to know before they destroy an earlier file.
    conditions: Vec<String>,
}

impl WholeCluster {
    /// Finds the cluster that the options name. A machine that `is_host` has its own keys, whatever its environment names.
    pub fn find(args: &ClusterArgs, is_host: impl FnOnce() -> bool) -> Result<Option<WholeCluster>, CliError> {
        let key = ClusterKey { cluster: args.cluster() };
        let access = &key.cluster.access;
        if access.kubeconfig.is_some() || access.context.is_some() {
            return Ok(Some(WholeCluster(key)));
        }
        if ListedCluster::find(access).is_none() || is_host() {
            return Ok(None);
        }
        Ok(key.has_driver().map_err(of_site)?.then_some(WholeCluster(key)))
    }

    pub fn save(&self, args: &SaveArgs) -> Result<(), CliError> {
        let found = self.0.ring().map_err(of_site)?;
        let before = ids_of(found.as_ref());
        let ring = match found {
            Some(ring) => ring,
            None => {
                self.check_has_had_no_key()?;
                log::info!("{SHREDDING}");
                KeyRing::of_key(new_wrapping_key()?)
            }
        };
        self.hand_out(&args.file, &ring, &args.passphrase)?;
        self.0.store(&ring, before).map_err(of_site)?;
        if !ring.earlier.is_empty() {
            log::warn!("a rotation has not ended, so keep the earlier file, too: see `sealblk key rotate`");
        }
        let reach = self.wrap_all(&ring, &[], false)?;
        let id = ring.id();
        let heading = format!(
            "saved the cluster's wrapping key {id}\nKeep that file outside the cluster, where only you can read it."
        );
        report(&heading, &reach, is_stream(&args.file))?;
        reach.into_result()
    }

    pub fn load(&self, args: &LoadArgs) -> Result<(), CliError> {
        let key = saved_file::read(&args.file)?.key;
        let id = KeyId::of(&key);
        let Some(found) = self.0.ring().map_err(of_site)? else {
            self.check_is_not_replaced(id, args)?;
            self.0.note(|saved| saved.origin = KeyOrigin::Loaded).map_err(of_site)?;
            return self.install(KeyRing::of_key(key), Vec::new());
        };
        let before = ids_of(Some(&found));
        // After a restore of etcd, the drives have a later key than the cluster.
        let is_later = || Ok::<_, CliError>(self.records(&before)?.foreign_keys.contains(&id));
        let KeyRing { present, mut earlier, file } = found;
        earlier.retain(|other| KeyId::of(other) != id);
        if KeyId::of(&present) == id {
            return self.install(KeyRing { present, earlier, file }, before);
        }
        if args.replace || is_later()? {
            self.check_is_not_replaced(id, args)?;
            let is_ordered = args.replace || self.0.saved().map_err(of_site)?.origin == KeyOrigin::Made;
            let origin = if is_ordered { KeyOrigin::Loaded } else { KeyOrigin::Unordered };
            self.0.note(|saved| saved.origin = origin).map_err(of_site)?;
            earlier.push(present);
            return self.install(KeyRing { present: key, earlier, file }, before);
        }
        earlier.push(key);
        self.install(KeyRing { present, earlier, file }, before)
    }

    pub fn rotate(&self, args: &RotateArgs) -> Result<(), CliError> {
        if !args.forget_node.is_empty() {
            return Err(CliError::usage(
                "--forget-node is for hosts. A cluster gives a node up when its Node is deleted",
            ));
        }
        let forgotten: Vec<String> = args.forget.iter().map(ToString::to_string).collect();
        self.0.note(|saved| saved.targets.retain(|place, _| !forgotten.contains(place))).map_err(of_site)?;
        let found = self.0.ring().map_err(of_site)?;
        let ring = match (&args.file, found) {
            (Some(file), found) => self.begin_rotation(file, found, args)?,
            (None, Some(_)) if self.0.saved().map_err(of_site)?.origin == KeyOrigin::Unordered => {
                return Err(CliError::usage(
                    "nothing says which of the loaded keys is the latest, so keep all their files, and run `sealblk key rotate NEW-FILE`",
                ));
            }
            (None, Some(ring)) => ring,
            (None, None) => return Err(CliError::usage("the cluster has no wrapping key: run `sealblk key save`")),
        };
        let id = ring.id();
        let mut reach = self.wrap_all(&ring, &args.targets, true)?;
        let is_output_taken = args.file.as_deref().is_some_and(is_stream);
        if !reach.failures.is_empty() {
            let others = if ring.earlier.is_empty() { "" } else { ", and keeps the earlier ones" };
            report(&format!("the cluster has the wrapping key {id}{others}"), &reach, is_output_taken)?;
            return Err(CliError::RotationWaits(format!(
                "{}. Mend that, and run `sealblk key rotate`",
                reach.failures.join(". ")
            )));
        }
        let before = ids_of(Some(&ring));
        self.0.store(&KeyRing::of_key(ring.present), before).map_err(of_site)?;
        reach.lines.push(format!("Keep the file with the wrapping key {id}."));
        reach.lines.push(reach.advice());
        report(&format!("the cluster has only the wrapping key {id}"), &reach, is_output_taken)
    }

    /// Hands a new key out, and makes it the cluster's.
    fn begin_rotation(&self, file: &Path, found: Option<KeyRing>, args: &RotateArgs) -> Result<KeyRing, CliError> {
        check_can_ask(args.yes)?;
        let before = ids_of(found.as_ref());
        let unknown = self.records(&before)?.foreign_keys;
        let mut ring = KeyRing::of_key(new_wrapping_key()?);
        if let Some(KeyRing { present, earlier, .. }) = found {
            ring.earlier = earlier;
            ring.earlier.push(present);
        }
        self.hand_out(file, &ring, &args.passphrase)?;
        confirm(
            args.yes,
            "The earlier file will stop opening PVCs and backups. Is the new one stored outside the cluster?",
        )?;
        self.0.store(&ring, before).map_err(of_site)?;
        self.0.note(|saved| saved.origin = KeyOrigin::Made).map_err(of_site)?;
        // Only volumes that have their Secrets get new records.
        self.0.note(|saved| saved.replaced.extend(&unknown)).map_err(of_site)?;
        Ok(ring)
    }

    fn install(&self, ring: KeyRing, before: Vec<KeyId>) -> Result<(), CliError> {
        self.0.store(&ring, before).map_err(of_site)?;
        let mut text = format!("the cluster has the wrapping key {}\n", ring.id());
        for id in ring.earlier_ids() {
            text += &format!(
                "It also opens the PVCs and backups of the key {id}, until `sealblk key rotate` has retired that.\n"
            );
        }
        output::show(&text)
    }

    /// Fails if the cluster or its drives have had a wrapping key, whose file a person relies on.
    fn check_has_had_no_key(&self) -> Result<(), CliError> {
        let noted = self.0.saved().map_err(of_site)?.id;
        let Some(id) = noted.or(self.records(&[])?.foreign_keys.first().copied()) else { return Ok(()) };
        Err(CliError::Usage(format!(
            "the cluster has lost its wrapping key {id}: give that file to `sealblk key load`. If the file is lost, too, \
             `sealblk key rotate NEW-FILE` makes another key"
        )))
    }

    fn check_is_not_replaced(&self, id: KeyId, args: &LoadArgs) -> Result<(), CliError> {
        let saved = self.0.saved().map_err(of_site)?;
        if args.yes || saved.id == Some(id) || !saved.replaced.contains(&id) {
            return Ok(());
        }
        Err(CliError::Usage(format!(
            "the key {id} was replaced, and may have leaked. Load the newest file first. To go back to this key, add --replace --yes"
        )))
    }

    fn hand_out(&self, file: &Path, ring: &KeyRing, passphrase: &PassphraseArg) -> Result<(), CliError> {
        if !is_stream(file) && env::var_os("KUBERNETES_SERVICE_HOST").is_some() {
            log::warn!("{} may be lost with this pod: copy it out, or give - for standard output", file.display());
        }
        saved_file::hand_out_for(&this_host(), "for the PVCs of a Kubernetes cluster", file, &ring.present, passphrase)
    }

    fn records(&self, keys: &[KeyId]) -> Result<RecordFacts, CliError> {
        self.0.await_records(keys, |_| true).map_err(of_site)
    }

    /// Wraps the keys in all known targets, and waits until the controller has done so on the drives.
    fn wrap_all(&self, ring: &KeyRing, given: &[TargetPlace], is_rotation: bool) -> Result<Reach, CliError> {
        let mut reach = Reach::default();
        let mut places: BTreeSet<String> = self.0.saved().map_err(of_site)?.targets.into_keys().collect();
        places.extend(given.iter().map(ToString::to_string));
        places.extend(env::var("TARGET").ok().and_then(|place| Some(place.parse::<TargetPlace>().ok()?.to_string())));
        for place in &places {
            match self.wrap_target(place, ring, &mut reach) {
                Ok(()) => {}
                Err(error) if is_rotation => {
                    let option = format!("--forget {}", shell_word(place));
                    reach.failures.push(format!(
                        "{place} was not reached: {error}. Use the pod sealblk-tools, or give it up with {option}"
                    ));
                }
                Err(error) => reach.lines.push(format!("The backups in {place} were not tried: {error}")),
            }
        }
        if places.is_empty() && !is_rotation {
            reach.lines.push("The next backup job gives it the keys of the backups.".to_owned());
        }
        let is_final = |facts: &RecordFacts| facts.lacking == 0 && (!is_rotation || facts.under_earlier_keys == 0);
        reach.add_drives(&self.0.await_records(&ids_of(Some(ring)), is_final).map_err(of_site)?, is_rotation);
        Ok(reach)
    }

    fn wrap_target(&self, place: &str, ring: &KeyRing, reach: &mut Reach) -> Result<(), CliError> {
        let target = Target::open(&place.parse().map_err(|_| CliError::usage("it is no target"))?)?;
        let is_nightly = is_target_of_job(&target).unwrap_or(true);
        let wrapped = wrap_target(&target, is_nightly, ring, &self.0.cluster).map_err(failed)?;
        reach.lines.push(format!("It opens the backups of {} in {place}.", counted(wrapped.opened, "volume")));
        if !wrapped.with_own_key.is_empty() {
            let pvcs = wrapped.with_own_key.join(", ");
            reach.lines.push(format!("The backups of {pvcs} need another key there: keep their own key, or the earlier one of their namespace."));
        }
        for id in wrapped.further_keys {
            reach.lines.push(format!("The wrapping key {id} opens some of them, too."));
        }
        if wrapped.of_other_clusters > 0 {
            reach
                .lines
                .push("Another cluster may have made some of them, and earlier files still open those.".to_owned());
            reach.conditions.push(format!("no other cluster uses {place}"));
        }
        if wrapped.is_empty {
            reach.conditions.push(format!("{place} is meant to have no backups"));
        }
        if wrapped.has_had_other_content {
            reach.failures.push(format!(
                "{place} is not the target that it has been. Mount that, or give it up with `sealblk key rotate --forget {}`",
                shell_word(place)
            ));
        }
        for id in wrapped.other_keys {
            reach.lines.push(format!("Some backups there need the file with the wrapping key {id}."));
            reach.has_other_keys = true;
        }
        Ok(())
    }
}

impl Reach {
    fn add_drives(&mut self, facts: &RecordFacts, is_rotation: bool) {
        let covered = counted(facts.covered, "volume");
        self.lines.insert(
            0,
            format!("It opens {covered} on the drives, and the PVCs that get their keys from sealblk later."),
        );
        if facts.with_own_key > 0 {
            self.lines.push(format!(
                "It does not open {} with a key of their own: see `sealblk status`.",
                counted(facts.with_own_key, "volume")
            ));
        }
        for id in &facts.lacking_keys {
            self.lines.push(format!("Some copies need the file with the wrapping key {id}: see `sealblk status`."));
            self.has_other_keys = true;
        }
        if facts.lacking > 0 {
            self.failures.push(format!(
                "some copies of {} lack the wrapped key: see `sealblk status`",
                counted(facts.lacking, "volume")
            ));
        }
        if is_rotation && facts.under_earlier_keys > 0 {
            self.failures.push("some copies still need an earlier key: see `sealblk status`".to_owned());
        }
        if is_rotation && !facts.unseen_nodes.is_empty() {
            self.failures.push(format!(
                "not all drives of {} answer through a replica of this release",
                facts.unseen_nodes.join(", ")
            ));
        }
    }

    /// What to do with the earlier file, after a rotation.
    fn advice(&self) -> String {
        if self.has_other_keys {
            return KEEP.to_owned();
        }
        if self.conditions.is_empty() {
            return format!("Destroy the earlier file, unless you still need {ELSEWHERE}.");
        }
        format!("Destroy the earlier file ONLY IF {}. Keep it also for {ELSEWHERE}.", self.conditions.join(", and "))
    }

    fn into_result(self) -> Result<(), CliError> {
        if self.failures.is_empty() {
            return Ok(());
        }
        Err(CliError::Backups(format!("keep the file, although {}", self.failures.join(", and "))))
    }
}

fn report(heading: &str, reach: &Reach, is_output_taken: bool) -> Result<(), CliError> {
    let lines = heading.lines().map(str::to_owned).chain(reach.lines.iter().map(|line| one_line(line)));
    if is_output_taken {
        lines.for_each(|line| log::info!("{line}"));
        return Ok(());
    }
    output::show(&lines.map(|line| line + "\n").collect::<String>())
}

pub(super) fn of_site(error: SiteError) -> CliError {
    CommandError::Site(error).into()
}

const SHREDDING: &str = "from now on the drives have the key of each PVC in wrapped form. To shred a PVC on a drive that has left the \
                         cluster, you will also have to run `sealblk key rotate`, and to destroy this file";
const ELSEWHERE: &str = "a drive that has left the cluster, or backups in a target that is not named above";
const KEEP: &str = "Keep the earlier files for as long as you may need what they alone open.";
