//! Runs the real audit against the simulated machines, and checks whom it blames.

use std::cell::RefCell;
use std::time::Duration;

use futures::FutureExt as _;
use quorate_ledger::audit::{self, Audit, AuditPlan, AuditReport, Finding};
use quorate_ledger::format::{Ask, Member, Receipt, Reply};
use quorate_ledger::survey::Machines;
use quorate_protocol::time::Millis;

use super::world::World;

struct Auditor<'a>(RefCell<&'a mut World>);

impl Machines for Auditor<'_> {
    async fn call(&self, member: &Member, ask: Ask) -> Result<Reply, String> {
        self.0.borrow_mut().ask_now(&member.key, ask).ok_or_else(|| "it is down".to_owned())
    }

    fn now(&self) -> Duration {
        Duration::from_micros(self.0.borrow().scheduler.now().0)
    }

    async fn pause(&self) {
        self.0.borrow_mut().run_for(Millis(100));
    }
}

impl World {
    /// Continues the last audit that succeeded. Returns `None` if the result could not be confirmed.
    pub(super) fn audit(&mut self, receipts: &[Receipt]) -> Option<AuditReport> {
        let earlier = self.audited.as_deref().map(|bytes| Audit::load(bytes).expect("it is whole"));
        let plan = AuditPlan { earlier, starts_over: false, receipts, limits: self.plan.limits };
        // An auditor has the newest file that a client has.
        let files = self.callers.iter().map(|caller| caller.session.file());
        let file = files.max_by_key(|file| file.number()).expect("there are clients").clone();
        let auditor = Auditor(RefCell::new(self));
        let report = audit::run(&auditor, &file, plan, drop).now_or_never().expect("nothing waits");
        self.trace.log(|| format!("audit: {:?}", report.as_ref().map(|it| &it.findings)));
        let mut report = report.ok()?;
        let is_touched = |key| self.touched.contains(key);
        let is_fair = report.findings.iter().filter_map(Finding::blamed).all(is_touched);
        self.checks.unless(is_fair, "audit", || {
            format!("it blames an untouched machine: {:?}", report.findings)
        });
        let is_true = !self.checks.is_on || !report.is_broken();
        self.checks
            .unless(is_true, "audit", || format!("the ledger has held: {:?}", report.findings));
        if !report.is_broken() {
            self.audited = Some(report.audit.save());
        }
        self.figures.count("audit");
        Some(report)
    }
}
