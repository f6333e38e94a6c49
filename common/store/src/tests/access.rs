//! The script commands that set the author, and that change users and roles.
//!
//! ```text
//! by machine | unknown | unauthenticated
//! by NAME [password=REVISION]       by default with the user's current password
//! by NAME cert=MS                   with the certificate that was issued at that time
//!
//! access on | off
//! access add NAME, password NAME, remove NAME
//! access role ROLE, remove-role ROLE, give NAME ROLE, take NAME ROLE
//! access allow ROLE PREFIX [read=] [write=], disallow ROLE PREFIX
//! access revoke NAME MS, revoke-all NAME
//! access quota PREFIX [bytes=]
//! access attribute NAME ATTRIBUTE [bytes=]      without `bytes`, removes the attribute
//! ```

use quorate_golden_scripts::{Args, ScriptResult};
use quorate_protocol::access::{
    AccessChange, Author, Grant, Name, Password, PasswordHash, Principal, Proof, Serial, Via,
};
use quorate_protocol::command::Range;
use quorate_protocol::ids::ClusterId;
use quorate_protocol::time::Timestamp;

use crate::Store;

/// The store never inspects a password, so all users can share this one.
const PASSWORD: Password = Password { salt: ClusterId(7), hash: PasswordHash([7; 32]) };

pub(super) fn name(args: &mut Args<'_>) -> ScriptResult<Name> {
    Ok(args.word().ok_or("no name")?.parse()?)
}

fn prefix(args: &mut Args<'_>) -> ScriptResult<Range> {
    Ok(Range::prefix(&args.word().ok_or("no prefix")?.into()))
}

fn serial(issued: u64) -> Serial {
    Serial::new(Timestamp(issued), [0; 16])
}

pub(super) fn author(args: &mut Args<'_>, store: &Store) -> ScriptResult<Author> {
    let who = match args.word().ok_or("by whom?")? {
        "machine" => Principal::Machine,
        "unknown" => Principal::Unknown,
        "unauthenticated" => Principal::Unauthenticated,
        name => {
            let name = name.parse()?;
            let current = store.user(&name).unwrap_or_default().password_set_at;
            let proof = match args.key("cert")? {
                Some(issued) => Proof::Certificate(serial(issued)),
                None => Proof::Password(args.key("password")?.unwrap_or(current)),
            };
            Principal::user(name, proof)
        }
    };
    let via = if args.flag("gateway") { Via::Gateway } else { Via::Direct };
    let author = Author { who, via };
    Ok(if args.flag("observer") { author.forwarded() } else { author })
}

pub(super) fn change(args: &mut Args<'_>, now: Timestamp) -> ScriptResult<AccessChange> {
    let password = Some(PASSWORD);
    Ok(match args.word().ok_or("change what?")? {
        word @ ("on" | "off") => AccessChange::Switch { on: word == "on" },
        "add" => AccessChange::AddUser { user: name(args)?, password },
        "password" => AccessChange::SetPassword { user: name(args)?, password },
        "remove" => AccessChange::RemoveUser { user: name(args)?, now },
        "role" => AccessChange::AddRole { role: name(args)? },
        "remove-role" => AccessChange::RemoveRole { role: name(args)? },
        word @ ("give" | "take") => {
            AccessChange::SetRole { user: name(args)?, role: name(args)?, has: word == "give" }
        }
        "allow" => {
            let read = args.flag("read");
            let write = args.flag("write");
            let role = name(args)?;
            AccessChange::Allow { role, grant: Grant { keys: prefix(args)?, read, write } }
        }
        "disallow" => AccessChange::Disallow { role: name(args)?, keys: prefix(args)? },
        "revoke" => AccessChange::Revoke { user: name(args)?, serial: serial(args.take()?) },
        "revoke-all" => AccessChange::RevokeAll { user: name(args)?, now },
        "quota" => AccessChange::SetQuota {
            prefix: args.word().ok_or("no prefix")?.to_owned(),
            bytes_max: args.key("bytes")?,
        },
        "attribute" => AccessChange::SetAttribute {
            user: name(args)?,
            name: name(args)?,
            value: args.key::<usize>("bytes")?.map(|bytes| vec![b'v'; bytes].into()),
        },
        other => return Err(format!("no change {other}").into()),
    })
}
