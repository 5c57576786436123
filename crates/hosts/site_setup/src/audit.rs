//! Checks what etcd's list of members does not show: that each voter has a vote, and that all have the same data.

use std::time::{Duration, Instant};

use crate::SiteError;
use crate::local_etcd::LocalEtcd;
use manager::options::EtcdOptions;
use process::wait;
use view_store::dump::Dump;
use view_store::membership::{Agreement, EtcdMember, EtcdSurvey, MemberId, Membership};
use view_store::site::RecordKind;

/// What a host has found out about the members in earlier rounds.
#[derive(Default)]
pub(crate) struct Audit {
    /// The listed voters when the log last had a vote for each.
    proven_voters: Vec<MemberId>,
    /// The last comparison, if it has found the members equal.
    equal: Option<Comparison>,
    /// True if the members differed in the last comparison that had a result.
    is_disputed: bool,
    /// The member that this host has asked etcd to remove, until that is noted in etcd.
    replaced: Option<EtcdMember>,
}

/// When which members were compared.
struct Comparison {
    time: Instant,
    survey: EtcdSurvey,
}

impl Audit {
    /// Marks the listed voters that are learners in the log of this host's member.
    pub fn mark_lacking_votes(
        &mut self,
        survey: &mut EtcdSurvey,
        local: &LocalEtcd<'_>,
        options: &EtcdOptions,
    ) -> Result<(), SiteError> {
        let listed: Vec<MemberId> =
            survey.members.iter().filter(|member| member.votes).map(|member| member.id).collect();
        if listed == self.proven_voters {
            return Ok(());
        }
        let Some(roles) = local.raft_roles(survey, options)? else { return Ok(()) };
        if !listed.iter().any(|id| roles.is_learner(id.0)) {
            self.proven_voters = listed;
            return Ok(());
        }
        wait::pause(LOG_LAG);
        let Some(roles) = local.raft_roles(survey, options)? else { return Ok(()) };
        for member in &mut survey.members {
            member.lacks_vote |= member.votes && roles.is_learner(member.id.0);
        }
        Ok(())
    }

    /// Whether the members of this survey were found equal a short time ago.
    pub fn is_fresh(&self, survey: &EtcdSurvey) -> bool {
        self.equal.as_ref().is_some_and(|last| last.survey == *survey && last.time.elapsed() < COMPARE_INTERVAL)
    }

    /// Whether the members are known to have different data.
    pub fn is_disputed(&self) -> bool {
        self.is_disputed
    }

    /// Compares the members. Returns one that a majority has contradicted twice.
    pub fn compare(&mut self, survey: &EtcdSurvey, etcd: &mut dyn Membership) -> Result<Option<EtcdMember>, SiteError> {
        self.equal = None;
        let names = match etcd.compare(survey) {
            Agreement::Unknown(error) => return Err(error.into()),
            Agreement::Equal => {
                self.is_disputed = false;
                self.equal = Some(Comparison { time: Instant::now(), survey: survey.clone() });
                return Ok(None);
            }
            Agreement::Split => Vec::new(),
            Agreement::Outvoted(names) => names,
        };
        self.is_disputed = true;
        let Some(name) = names.first() else { return Ok(None) };
        let is_confirmed = matches!(etcd.compare(survey), Agreement::Outvoted(again) if again == names);
        let named: Vec<_> = survey.members.iter().filter(|member| member.answers && member.label() == *name).collect();
        match named[..] {
            [member] if is_confirmed => Ok(Some(member.clone())),
            _ => Ok(None),
        }
    }

    /// Removes an outvoted member, whose host then applies anew. The voters that have just contradicted it are a
    /// majority also without it.
    pub fn replace(&mut self, outvoted: EtcdMember, etcd: &mut dyn Membership) -> Result<(), SiteError> {
        // A leader may go without confirming its removal.
        let outvoted = self.replaced.insert(outvoted);
        log::warn!("removing member {} of etcd, as a majority has other data", outvoted.label());
        Ok(etcd.remove(outvoted.id)?)
    }

    /// Writes to etcd once a damaged member is gone. The new revision makes each host replace the dump that it may have
    /// read from that member.
    pub fn note_replacement(&mut self, survey: &EtcdSurvey, etcd: &dyn Membership) -> Result<(), SiteError> {
        if let Some(replaced) = &self.replaced
            && survey.members.iter().all(|member| member.id != replaced.id)
        {
            let mut note = Dump::default();
            note.set_record(RecordKind::Site, REPLACED, serde_json::json!({ "member": replaced.label() }).to_string());
            etcd.database().load(&note)?;
            self.replaced = None;
        }
        Ok(())
    }
}

/// etcd may apply a promotion a moment before it has written it to its log.
const LOG_LAG: Duration = Duration::from_secs(1);
const COMPARE_INTERVAL: Duration = Duration::from_secs(15);
/// The record that names the member that was last replaced for its data.
const REPLACED: &str = "replaced-member";
