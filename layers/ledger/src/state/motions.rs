//! Executes the administrators' motions.

use super::State;
use crate::format::{
    AdminAction, Failure, Height, LastMotion, Outcome, PREFIX_BYTES_MAX, PublicKey, Request,
    SignedMotion, WRITERS_MAX, Writer, WriterPermissions,
};

/// The quota of an administrator. It limits the motions that one administrator can submit without the approval of the
/// others, and each approved motion refills it.
const ADMINISTRATOR_QUOTA_BYTES: u64 = 16 << 20;

impl State {
    pub(crate) fn administer(
        &mut self,
        height: Height,
        request: &Request,
        signed: SignedMotion,
    ) -> Result<Outcome, Failure> {
        let file = self.file().clone();
        if !file.is_administrator(&request.writer) {
            return Err(Failure::NotAdministrator);
        }
        let motion = &signed.motion;
        if (motion.after, motion.file) != (self.chain.last_motion.request, file.digest()) {
            return Err(Failure::Superseded);
        }
        if !signed.is_approved(file.id(), file.administrators()) {
            return Err(Failure::NotApproved);
        }
        // The motion takes its place in the chain even if it fails, so that no delayed motion can follow it.
        let id = motion.id();
        let outcome = self.run_motion(height, signed);
        let has_failed = !matches!(outcome, Ok(()) | Err(Failure::NoWriter));
        self.chain.last_motion = LastMotion { id, request: *request.id(), has_failed };
        let Self { chain, .. } = self;
        chain
            .writers
            .retain(|key, _| !file.is_administrator(key) || chain.file.is_administrator(key));
        self.refill_administrators(height);
        outcome.map(|()| Outcome::Done)
    }

    fn run_motion(&mut self, height: Height, signed: SignedMotion) -> Result<(), Failure> {
        let file = self.file();
        let is_writer = |key| self.chain.writers.contains_key(key) && !file.is_administrator(key);
        match &signed.motion.action {
            AdminAction::Cancel => Ok(()),
            AdminAction::Allow(key, permissions) => self.allow(height, *key, permissions.clone()),
            AdminAction::Revoke(key) if is_writer(key) => {
                self.chain.writers.remove(key);
                Ok(())
            }
            AdminAction::Revoke(_) => Err(Failure::NoWriter),
            AdminAction::SetAdministrators(new) if new.keys.iter().any(is_writer) => {
                Err(Failure::BadWriter)
            }
            AdminAction::Replace { .. } | AdminAction::SetAdministrators(_) => {
                self.chain.file = file.clone().with(signed).map_err(|_| Failure::BadAmendment)?;
                Ok(())
            }
        }
    }

    fn allow(
        &mut self,
        height: Height,
        key: PublicKey,
        permissions: WriterPermissions,
    ) -> Result<(), Failure> {
        let administrators = &self.chain.file.administrators().keys;
        let writers = &mut self.chain.writers;
        let old = writers.get(&key);
        let has_room = old.is_some() || writers.len() - administrators.len() < WRITERS_MAX;
        let is_taken =
            writers.iter().any(|(its, it)| *its != key && it.permissions.name == permissions.name);
        let is_usable = key.is_valid() && !administrators.contains(&key);
        let fits = permissions.prefixes.iter().all(|prefix| prefix.len() <= PREFIX_BYTES_MAX);
        if !has_room || is_taken || !is_usable || !fits {
            return Err(Failure::BadWriter);
        }
        let used_bytes = old.map_or(0, |it| it.used_bytes);
        writers.insert(key, Writer { permissions, since: height, used_bytes });
        Ok(())
    }

    /// Gives each administrator an entry among the writers, without prefixes and with a full quota.
    pub(super) fn refill_administrators(&mut self, height: Height) {
        for key in &self.chain.file.administrators().keys {
            let name = format!("admin-{key:.8}").parse().expect("hexadecimal digits are a name");
            let permissions = WriterPermissions {
                name,
                prefixes: Vec::new(),
                quota_bytes: ADMINISTRATOR_QUOTA_BYTES,
            };
            let new = Writer { permissions, since: height, used_bytes: 0 };
            self.chain.writers.entry(*key).or_insert(new).used_bytes = 0;
        }
    }
}
