//! `quorate device import`: adds a device for each user in Mosquitto's password file.
//!
//! The whole file is checked before anything is changed. Each device is created atomically, and existing devices keep
//! their permissions and limits, so the command can be run again.

use std::collections::{BTreeMap, BTreeSet};

use quorate_admin::{Access, ClusterStatus, Operator};
use quorate_cli_io::args::Format;
use quorate_cli_io::connect::STATUS_TIMEOUT;
use quorate_cli_io::exit::Failure;
use quorate_cli_io::output::{json_line, print_data, print_message, size, table};
use quorate_client::router::Listing;
use quorate_client::router::command::Get;
use quorate_protocol::access::{AccessChange, Name, SystemKey, User};
use quorate_protocol::exact;
use quorate_protocol::units::counted;
use serde::Serialize;

use super::account::{DeviceAccount, is_device};
use super::add::{DEFAULT_LIMITS, DeviceTemplate, RestrictionsJson};
use super::args::ImportArgs;
use super::command::Admin;
use super::quotas::{QuotaPlan, pattern};
use crate::attributes::{self, ImportedPassword, LoginRecord};
use crate::core::UserLimits;
use crate::login_name::{candidates, is_reserved};
use crate::mosquitto::{self, PasswordLine};

/// The number of changes after which a command is sent. Small commands keep the cluster responsive.
const BATCH_CHANGES: usize = 2_000;

/// The maximum number of invalid lines that an error message lists.
const ERRORS_SHOWN_MAX: usize = 10;

#[derive(Clone, Copy, PartialEq, Eq, Serialize)]
#[serde(rename_all = "snake_case")]
enum ImportResult {
    Added,
    /// The device was imported before, with another password.
    Updated,
    Unchanged,
    /// The device has a password that was set in this cluster. An import never replaces such a password.
    Skipped,
}

#[derive(Serialize)]
struct ImportedJson<'a> {
    login: &'a str,
    user: &'a str,
    result: ImportResult,
    /// Present only for a new device.
    #[serde(flatten)]
    restrictions: Option<RestrictionsJson>,
}

/// A valid line of the file, and the effect of importing it.
struct ImportStep<'a> {
    device: DeviceAccount,
    hash: &'a str,
    result: ImportResult,
}

pub(super) async fn import(admin: &Admin, args: &ImportArgs) -> Result<(), Failure> {
    let file = args.file.display();
    let bytes = std::fs::read(&args.file).map_err(Failure::cannot(format!("read {file}")))?;
    let lines = mosquitto::parse_file(&bytes).map_err(|errors| Failure::usage(summary(&errors)))?;
    if lines.is_empty() {
        return Err(Failure::usage(format!("{file} contains no users")));
    }
    // A whole fleet often shares one user of Mosquitto.
    let defaults = UserLimits { connections: None, sessions: None, ..DEFAULT_LIMITS };
    let template = DeviceTemplate::read(admin, &args.topics, &args.limits, defaults).await?;
    let steps = ExistingUsers::read(admin).await?.check(&lines, &template)?;
    let is_on = Access::new(&admin.client).is_on(admin.read_options()).await?;
    let status = Operator::new(&admin.client).status(STATUS_TIMEOUT).await;
    let mut plan = QuotaPlan::read_all(admin, &template.prefix).await?;

    let mut changes = template.setup.clone();
    let mut report = Vec::new();
    for (at, step) in steps.iter().enumerate() {
        let ImportStep { device, result, .. } = step;
        changes.extend(step.changes(&template, &status)?);
        let is_new = *result == ImportResult::Added;
        let restrictions = is_new.then(|| template.restrict(device, &mut plan, &mut changes));
        let user = device.user.as_str();
        report.push(ImportedJson { login: &device.login, user, result: *result, restrictions });
        let is_due = changes.len() >= BATCH_CHANGES || at + 1 == steps.len();
        if is_due && !changes.is_empty() {
            admin.change_access(std::mem::take(&mut changes)).await.map_err(|it| {
                it.hint("some users may have been imported; run this command again for the others")
            })?;
        }
    }

    print_data(match admin.format {
        Format::Json => report.iter().map(json_line).collect(),
        Format::Text => text_of(&report),
    })?;
    let skipped = steps.iter().filter(|it| it.result == ImportResult::Skipped).count();
    if skipped > 0 {
        print_message(&format!(
            "warning: skipped {} whose password was set in this cluster; to use the password from \
             the file, remove the device and import the file again",
            counted(skipped, "device")
        ));
    }
    if !is_on {
        print_message(
            "warning: access control is off, so any client can use every topic; enable access \
             control with `quorate user add root`",
        );
    }
    plan.print_warnings(admin).await;
    Ok(())
}

impl ImportStep<'_> {
    /// Returns the changes that create the device, or that replace its password.
    fn changes(
        &self,
        template: &DeviceTemplate<'_>,
        status: &ClusterStatus,
    ) -> Result<Vec<AccessChange>, Failure> {
        if matches!(self.result, ImportResult::Unchanged | ImportResult::Skipped) {
            return Ok(Vec::new());
        }
        let DeviceAccount { login, user } = &self.device;
        let (_, password) = self.device.new_password(status)?;
        let mut changes = match self.result {
            ImportResult::Added => template.create(&self.device, password),
            _ => vec![AccessChange::SetPassword { user: user.clone(), password: Some(password) }],
        };
        let imported = ImportedPassword { hash: self.hash.to_owned(), placeholder: password.hash };
        let record = LoginRecord { name: login.clone(), imported: Some(imported) };
        changes.push(attributes::set_login(user, &record));
        Ok(changes)
    }
}

/// The users and roles with which an import can conflict.
struct ExistingUsers {
    users: BTreeMap<Name, User>,
    logins: BTreeMap<Name, LoginRecord>,
    roles: BTreeSet<Name>,
}

impl ExistingUsers {
    async fn read(admin: &Admin) -> Result<Self, Failure> {
        let options = admin.read_options();
        let access = Access::new(&admin.client);
        let users = access.users(options).await?.into_iter().collect();
        let roles = access.roles(options).await?.into_iter().map(|(name, _)| name).collect();
        let mut logins = BTreeMap::new();
        let all = Listing::new(&admin.client, Get::system(SystemKey::attributes()), options);
        for item in all.all().await? {
            if let Some(SystemKey::Attribute { user, name }) = SystemKey::of(&item.key)
                && name == attributes::login_name()
                && let Some(login) = exact::decode(item.value.as_bytes())
            {
                logins.insert(user, login);
            }
        }
        Ok(Self { users, logins, roles })
    }

    /// Returns the step for each line. Fails if any line cannot be imported.
    fn check<'a>(
        &self,
        lines: &[PasswordLine<'a>],
        template: &DeviceTemplate<'_>,
    ) -> Result<Vec<ImportStep<'a>>, Failure> {
        let mut steps = Vec::new();
        let mut errors = Vec::new();
        let mut seen = BTreeMap::new();
        for line in lines {
            let number = line.number;
            match self.step(line, template) {
                Err(why) => errors.push(format!("line {number}: {why}")),
                Ok(step) => match seen.insert(step.device.user.clone(), number) {
                    Some(first) => errors.push(format!("line {number}: same user as line {first}")),
                    None => steps.push(step),
                },
            }
        }
        if errors.is_empty() { Ok(steps) } else { Err(Failure::refused(summary(&errors))) }
    }

    fn step<'a>(
        &self,
        line: &PasswordLine<'a>,
        template: &DeviceTemplate<'_>,
    ) -> Result<ImportStep<'a>, String> {
        let mut device = DeviceAccount::new(line.login)?;
        let names = candidates(line.login);
        let mut names = names.iter().filter(|name| !is_reserved(name));
        let Some((name, user)) = names.find_map(|name| self.users.get_key_value(name)) else {
            let role = device.own_role();
            if self.roles.contains(&role) && !template.further_grants(&device).is_empty() {
                return Err(format!("the role {role} already exists; remove it, or this line"));
            }
            return Ok(ImportStep { device, hash: line.hash, result: ImportResult::Added });
        };
        let login = self.logins.get(name);
        if !is_device(user) || login.is_some_and(|login| login.name != line.login) {
            return Err(format!(
                "the user {name} already exists, and is not this device; remove it, or this line"
            ));
        }
        device.user = name.clone();
        let result = match login.and_then(|login| login.imported_hash(user)) {
            Some(hash) if hash == line.hash => ImportResult::Unchanged,
            Some(_) => ImportResult::Updated,
            None => ImportResult::Skipped,
        };
        Ok(ImportStep { device, hash: line.hash, result })
    }
}

fn summary(errors: &[String]) -> String {
    let shown = errors[..errors.len().min(ERRORS_SHOWN_MAX)].join("\n");
    format!("nothing was imported, because of errors in {}\n{shown}", counted(errors.len(), "line"))
}

fn text_of(report: &[ImportedJson<'_>]) -> String {
    let mut rows = vec![["LOGIN", "USER", "RESULT", "QUOTAS"].map(str::to_owned)];
    for it in report {
        let result = match it.result {
            ImportResult::Added => "added",
            ImportResult::Updated => "password updated",
            ImportResult::Unchanged => "unchanged",
            ImportResult::Skipped => "skipped",
        };
        let quotas = it.restrictions.iter().flat_map(|it| &it.quotas);
        let quotas: Vec<_> = quotas
            .map(|it| format!("{} for {}", size(it.bytes_max), pattern(&it.prefix)))
            .collect();
        rows.push([it.login.to_owned(), it.user.to_owned(), result.to_owned(), quotas.join(", ")]);
    }
    table(&rows)
}
