//! `quorate device add`, and the steps that `quorate device import` shares with it.

use std::collections::{BTreeMap, BTreeSet};

use quorate_admin::{Access, ClusterStatus, Operator};
use quorate_cli_io::args::Format;
use quorate_cli_io::connect::STATUS_TIMEOUT;
use quorate_cli_io::exit::Failure;
use quorate_cli_io::output::{escaped, json_line, print_data, print_message, size, table};
use quorate_client::router::Listing;
use quorate_client::router::command::{Get, Range};
use quorate_protocol::access::{AccessChange, Grant, Password, SystemKey, USER_PLACEHOLDER};
use serde::Serialize;

use super::account::{
    DeviceAccount, WritablePrefix, default_grants, is_device, new_role, shared_role,
};
use super::args::{LimitArgs, NewDevice, TopicArgs};
use super::command::{Admin, host_of};
use super::limit::limit_rows;
use super::quotas::{QuotaPlan, pattern};
use crate::attributes::{self, LoginRecord};
use crate::core::UserLimits;
use crate::login_name::is_reserved;

/// The limits of a new device.
pub(super) const DEFAULT_LIMITS: UserLimits =
    UserLimits { connections: Some(16), sessions: Some(16), subscriptions: Some(500) };
const DEFAULT_QUOTA_BYTES: u64 = 4 << 20;

const IS_OFF: &str = "warning: access control is off, so this device, and every other \
    client that can connect, can use every topic; enable access control with `quorate user add root`";

/// The settings that all devices of one command get.
pub(super) struct DeviceTemplate<'a> {
    topics: &'a TopicArgs,
    limits: &'a LimitArgs,
    default_limits: UserLimits,
    /// The key prefix under which topics are stored.
    pub(super) prefix: String,
    shared_grants: Vec<Grant>,
    /// The changes that create the shared role, if it does not exist yet.
    pub(super) setup: Vec<AccessChange>,
}

/// The limits and quotas of a new device.
#[derive(Default, Serialize)]
pub(super) struct RestrictionsJson {
    pub(super) limits: UserLimits,
    pub(super) quotas: Vec<NewQuotaJson>,
}

#[derive(Serialize)]
pub(super) struct NewQuotaJson {
    pub(super) prefix: String,
    pub(super) bytes_max: u64,
}

#[derive(Serialize)]
struct TopicsJson {
    prefix: String,
    read: bool,
    write: bool,
    #[serde(skip)]
    permissions: &'static str,
}

#[derive(Serialize)]
struct NewDeviceJson<'a> {
    user: &'a str,
    login: &'a str,
    password: &'a str,
    topics: Vec<TopicsJson>,
    gateways: &'a [String],
    #[serde(flatten)]
    restrictions: RestrictionsJson,
}

impl<'a> DeviceTemplate<'a> {
    pub(super) async fn read(
        admin: &Admin,
        topics: &'a TopicArgs,
        limits: &'a LimitArgs,
        default_limits: UserLimits,
    ) -> Result<Self, Failure> {
        let prefix = admin.topics_prefix().await?;
        let role = Access::new(&admin.client).role(&shared_role(), admin.read_options()).await?;
        let mut setup = Vec::new();
        let shared_grants = match role {
            Some(role) => role.grants,
            None => {
                let grants = default_grants(&prefix);
                setup = new_role(&shared_role(), &grants);
                grants
            }
        };
        Ok(Self { topics, limits, default_limits, prefix, shared_grants, setup })
    }

    pub(super) fn further_grants(&self, device: &DeviceAccount) -> Vec<Grant> {
        device.further_grants(self.topics, &self.prefix)
    }

    fn writable(&self, device: &DeviceAccount) -> Vec<WritablePrefix> {
        device.writable(&self.shared_grants, &self.further_grants(device), &self.prefix)
    }

    /// Returns the changes that create a device's user and give it its roles.
    pub(super) fn create(&self, device: &DeviceAccount, password: Password) -> Vec<AccessChange> {
        let user = &device.user;
        let give = |role| AccessChange::SetRole { user: user.clone(), role, has: true };
        let add = AccessChange::AddUser { user: user.clone(), password: Some(password) };
        let mut changes = vec![add, give(shared_role())];
        let further = self.further_grants(device);
        if !further.is_empty() {
            let role = device.own_role();
            changes.extend(new_role(&role, &further));
            changes.push(give(role));
        }
        changes
    }

    /// Appends the changes that set a new device's limits and quotas. Returns all limits and quotas that will apply.
    pub(super) fn restrict(
        &self,
        device: &DeviceAccount,
        plan: &mut QuotaPlan,
        changes: &mut Vec<AccessChange>,
    ) -> RestrictionsJson {
        let mut defaults = self.default_limits;
        let every_topic = Range::prefix(&self.prefix.as_str().into());
        let further = self.further_grants(device);
        let mut grants = self.shared_grants.iter().chain(&further);
        // A home automation server subscribes to several topics for each device that it knows.
        if grants.any(|grant| grant.read && grant.keys.covers(&every_topic)) {
            defaults.subscriptions = None;
        }
        let limits = self.limits.applied_to(defaults);
        changes.push(attributes::set_limits(&device.user, limits));

        let bytes_max = self.limits.quota.map_or(Some(DEFAULT_QUOTA_BYTES), |it| it.0);
        let mut covering = BTreeMap::new();
        for writable in self.writable(device) {
            changes.extend(bytes_max.and_then(|bytes_max| plan.add(&writable, bytes_max)));
            if let Some((prefix, bytes_max)) = plan.covering(&writable.prefix) {
                covering.insert(prefix.to_owned(), bytes_max);
            }
        }
        let quotas =
            covering.into_iter().map(|(prefix, bytes_max)| NewQuotaJson { prefix, bytes_max });
        RestrictionsJson { limits, quotas: quotas.collect() }
    }

    /// Returns the topic prefix of each of a device's grants that has one.
    fn topics(&self, device: &DeviceAccount) -> Vec<TopicsJson> {
        let topics = |grant: &Grant| {
            let rest = escaped(grant.keys.first().as_bytes().strip_prefix(self.prefix.as_bytes())?);
            let prefix = rest.replace(USER_PLACEHOLDER, device.user.as_str());
            Some(TopicsJson {
                prefix,
                read: grant.read,
                write: grant.write,
                permissions: grant.permissions(),
            })
        };
        self.shared_grants.iter().chain(&self.further_grants(device)).filter_map(topics).collect()
    }
}

pub(super) async fn add(admin: &Admin, new: &NewDevice) -> Result<(), Failure> {
    let device = account_for(admin, &new.name).await?;
    let is_on = Access::new(&admin.client).is_on(admin.read_options()).await?;
    let template = DeviceTemplate::read(admin, &new.topics, &new.limits, DEFAULT_LIMITS).await?;
    let mut plan =
        QuotaPlan::read_near(admin, &template.prefix, &template.writable(&device)).await?;
    let earlier = count_users(admin).await?;
    let status = Operator::new(&admin.client).status(STATUS_TIMEOUT).await;
    let (text, password) = device.new_password(&status)?;

    let mut changes = template.setup.clone();
    changes.extend(template.create(&device, password));
    let restrictions = template.restrict(&device, &mut plan, &mut changes);
    if device.is_mapped() {
        let login = LoginRecord { name: device.login.clone(), imported: None };
        changes.push(attributes::set_login(&device.user, &login));
    }
    admin.change_access(changes).await?;

    let mut gateways = gateways(&status);
    // Most clients try their gateways in order, so rotate the list to spread the devices evenly.
    let first = earlier.checked_rem(gateways.len()).unwrap_or(0);
    gateways.rotate_left(first);
    let json = NewDeviceJson {
        user: device.user.as_str(),
        login: &device.login,
        password: &text,
        topics: template.topics(&device),
        gateways: &gateways,
        restrictions,
    };
    print_data(match admin.format {
        Format::Json => json_line(json),
        Format::Text => text_of(&json),
    })?;
    for silent in status.nodes.iter().filter(|node| node.status.is_err()) {
        let address = &silent.address;
        print_message(&format!("warning: {address} is not responding, so it is not listed"));
    }
    if gateways.is_empty() {
        print_message(
            "warning: no machine runs an MQTT gateway; start each machine with --mqtt ADDR",
        );
    }
    if !is_on {
        print_message(IS_OFF);
    }
    plan.print_warnings(admin).await;
    Ok(())
}

/// Returns the account for a new device. Fails if the name is taken.
async fn account_for(admin: &Admin, login: &str) -> Result<DeviceAccount, Failure> {
    let device = DeviceAccount::new(login).map_err(Failure::usage)?;
    if let Some((found, user)) = admin.find(login).await?
        && !is_reserved(&found.user)
    {
        return Err(Failure::refused(match is_device(&user) {
            true => format!(
                "the device {login} already exists; for a new password, run `quorate device \
                 password {login}`"
            ),
            false => format!("a user named {} already exists; choose another name", found.user),
        }));
    }
    Ok(device)
}

/// Returns the number of users that were ever added, without transferring them.
async fn count_users(admin: &Admin) -> Result<usize, Failure> {
    let get = Get { count: true, limit: Some(1), ..Get::system(SystemKey::users()) };
    let mut listing = Listing::new(&admin.client, get, admin.read_options());
    while listing.next().await?.is_some() {}
    Ok(listing.count().unwrap_or(0) as usize)
}

fn text_of(device: &NewDeviceJson<'_>) -> String {
    let row = |label: &str, text: &str| [label.to_owned(), text.to_owned()];
    let mut rows = vec![row("user", device.user)];
    if device.login != device.user {
        rows.push(row("logs in as", device.login));
    }
    rows.push(row("password", device.password));
    for topics in &device.topics {
        rows.push(row("topics", &format!("{}* ({})", topics.prefix, topics.permissions)));
    }
    rows.push(row("gateways", &device.gateways.join(" ")));
    rows.extend(limit_rows(device.restrictions.limits));
    for quota in &device.restrictions.quotas {
        rows.push(row(
            "quota",
            &format!("{} for {}", size(quota.bytes_max), pattern(&quota.prefix)),
        ));
    }
    table(&rows)
}

/// Returns the MQTT address of each responding machine that serves MQTT, sorted by node id.
fn gateways(status: &ClusterStatus) -> Vec<String> {
    let addresses = status.nodes.iter().filter_map(|node| {
        let port = node.status.as_ref().ok()?.mqtt_port?;
        Some((node.node, format!("{}:{port}", host_of(&node.address))))
    });
    addresses.collect::<BTreeSet<_>>().into_iter().map(|(_, address)| address).collect()
}
