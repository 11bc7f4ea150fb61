//! `tertulia cluster recover`: makes one member's copy a cluster of its own.

use super::exit::{Ends, FAILURE, FOLDER};
use super::process::print;
use super::serve::{self, ServeFlags};
use anyhow::anyhow;
use clap::Args;
use std::io::{BufRead as _, IsTerminal as _};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use tertulia_node::config::Settings;
use tertulia_node::folder;
use tertulia_node::member_file::MemberFile;
use tertulia_node::merging::{self, NamedStore, TakenIn};
use tertulia_node::recovery::{NotRecovered, Survey, SurvivingCopy};
use tertulia_node::{Parts, StartError, replacement_hint};
use tertulia_store::FileDisk;
use time::OffsetDateTime;
use time::format_description::well_known::Rfc3339;

/// Queues and topics that are named one by one.
const NAMED: usize = 20;

/// The warning after other copies were taken in.
const MAY_BE_BACK: &str = "\
Users, API keys, queues and topics that were deleted after those copies were made may be back, and acknowledged
messages may come again: check the users and their API keys before clients connect.
";

#[derive(Debug, Args)]
#[command(after_help = "\
For when most members are lost for good. Stop the node, and run this where it runs, with its settings. Of several \
copies that are left take the one to which the last message was sent, and name the others with --with: what only they \
have is taken in. Their nodes begin anew: start them with an empty data folder, and have them join.

Name all copies in the first run if you can. A recovered node forgets what was deleted or acknowledged, so a copy that \
is taken in later may bring back deleted users, API keys, queues and topics, and acknowledged messages.

Example:
  TERTULIA_DATA_DIR=/var/lib/tertulia tertulia cluster recover --with from-node-2/store")]
pub(super) struct RecoverFlags {
    #[command(flatten)]
    node: ServeFlags,
    /// Take in what the store of another member has, its folder `store`, copied to this machine; may be given
    /// several times, and later too, as long as this node is the only member
    #[arg(long, value_name = "FOLDER")]
    with: Vec<PathBuf>,
    /// Do not ask
    #[arg(long)]
    yes: bool,
}

/// `tertulia cluster recover`.
pub(super) async fn recover(flags: &RecoverFlags) -> Result<(), Ends> {
    let settings = serve::settings(&flags.node)?;
    let path = settings.data_dir.join(folder::STORE);
    is_there(&path)?;
    let others = flags.with.iter().map(other).collect::<Result<Vec<_>, _>>()?;
    let disk = Arc::new(serve::disk(&settings)?);
    let parts = || -> Result<Parts, Ends> {
        let secret = serve::secret(&settings)?;
        Ok(Parts::system(disk.clone(), secret, Arc::new(String::new)))
    };
    let copy = match SurvivingCopy::open(&parts()?, &settings) {
        Ok(copy) => Some(copy),
        // Another copy was found since.
        Err(NotRecovered::Alone) if !others.is_empty() => None,
        Err(why) => {
            let replaced = MemberFile::awaiting_replacement(&settings.data_dir);
            let hint = |it: MemberFile| {
                Ends::with(FAILURE, anyhow!("{why}. {}", replacement_hint(it.node)))
            };
            return Err(replaced.map(hint).unwrap_or_else(|| ends(why)));
        }
    };
    for (name, file) in &others {
        let whose = merging::whose(&parts()?, &settings, file.clone()).and_then(|node| {
            let is_known = copy.as_ref().is_none_or(|copy| copy.has_met(node));
            if is_known { Ok(()) } else { Err(merging::ANOTHER.to_owned()) }
        });
        whose.map_err(|why| Ends::with(FAILURE, anyhow!("{name}: {why}; nothing was changed")))?;
    }
    if let Some(copy) = copy {
        make_own(copy, &parts()?, &settings, flags.yes).await?;
        MemberFile::remove(&settings.data_dir);
    }
    if others.is_empty() {
        return Ok(());
    }
    let taken = merging::take_in(parts()?, &settings, others).await;
    let TakenIn { names, messages, left_out, ended } = taken.map_err(|error| ends(error.into()))?;
    print(format!("\nTaken in from the other copies: {names} names, {messages} messages.\n"))?;
    if names > 0 || messages > 0 {
        print(MAY_BE_BACK)?;
    }
    if !ended.is_empty() {
        let ended = ended.join(", ");
        print(format!("Another copy says that these were deleted; they are here: {ended}\n"))?;
    }
    match left_out.is_empty() {
        true => Ok(()),
        false => {
            let left_out = left_out.join("\n  ");
            let why = anyhow!("keep the other copies; this was left out:\n  {left_out}");
            Err(Ends::with(FAILURE, why))
        }
    }
}

/// One that is not there must not be made.
fn is_there(path: &Path) -> Result<(), Ends> {
    match FileDisk::FILES.iter().map(|name| path.join(name)).find(|file| !file.exists()) {
        None => Ok(()),
        Some(file) => Err(Ends::with(
            FOLDER,
            anyhow!("{} does not exist; nothing was changed", file.display()),
        )),
    }
}

/// The store of another member.
fn other(path: &PathBuf) -> Result<NamedStore, Ends> {
    is_there(path)?;
    let disk = FileDisk::open(path).map_err(|error| Ends::with(FOLDER, error))?;
    Ok((path.display().to_string(), Arc::new(disk)))
}

/// Makes the copy a cluster of its own, once somebody has agreed.
async fn make_own(
    copy: SurvivingCopy,
    parts: &Parts,
    settings: &Settings,
    yes: bool,
) -> Result<(), Ends> {
    copy.check_others(parts, settings).await.map_err(ends)?;
    print(told(&copy.found()))?;
    if !yes {
        if !is_sure()? {
            return Err(Ends::with(FAILURE, anyhow!("nothing was changed")));
        }
        // That may have taken a while.
        copy.check_others(parts, settings).await.map_err(ends)?;
    }
    let (node, unreadable) = copy.recover(parts).await.map_err(|error| ends(error.into()))?;
    let mut done = format!(
        "\nIt is a cluster of its own now, of node {node}. Start it, and check that nothing is missing. Then empty the data folders of the other nodes, also \
         where that was done before this, start them, and have them join.\n"
    );
    if !unreadable.is_empty() {
        done += &format!("These could not be read, and are gone: {}\n", unreadable.join(", "));
    }
    print(done)
}

fn ends(why: NotRecovered) -> Ends {
    let code = match &why {
        NotRecovered::Unusable(StartError::WrongSecret { .. }) => FOLDER,
        _ => FAILURE,
    };
    Ends::with(code, why)
}

/// What somebody has to know before they agree.
fn told(found: &Survey) -> String {
    let sent = i128::from(found.last_sent_ms) * 1_000_000;
    let sent = OffsetDateTime::from_unix_timestamp_nanos(sent).ok().filter(|_| sent > 0);
    let sent = sent.and_then(|at| at.replace_nanosecond(0).ok()?.format(&Rfc3339).ok());
    let last =
        sent.map_or_else(String::new, |at| format!(" The last message sent to it came at {at}."));
    let mut text = format!(
        "This is the copy of node {}.{last}\nUsers: {}; queues and topics: {}.\n\nThe other members, which are \
         lost:\n",
        found.node, found.users, found.streams
    );
    for (node, at) in &found.others {
        let at = at.map_or_else(|| "address unknown".to_owned(), |at| at.to_string());
        text += &format!("  {node}  {at}\n");
    }
    text += "
What only they had is lost, but for what is taken in from their stores. That may be what was sent last; and what was
done last may be undone: an acknowledged message may come again, a deleted queue or a right that was taken away may be
back. All sessions end.
";
    if !found.not_here.is_empty() {
        let (named, count) = (found.not_here.iter().take(NAMED), found.not_here.len());
        let named: Vec<&str> = named.map(String::as_str).collect();
        let more =
            if count > NAMED { format!(" and {} more", count - NAMED) } else { String::new() };
        text += &format!(
            "This node had no copy of these, or not yet a whole one; they will lack messages: {}{more}\n",
            named.join(", ")
        );
    }
    text
}

fn is_sure() -> Result<bool, Ends> {
    let stdin = std::io::stdin();
    if !stdin.is_terminal() {
        return Err(Ends::with(
            FAILURE,
            anyhow!("nobody can be asked here; say --yes if you are sure"),
        ));
    }
    print("\nMake this copy a cluster of its own? Type yes: ")?;
    let mut answer = String::new();
    stdin.lock().read_line(&mut answer).map_err(|error| Ends::with(FAILURE, error))?;
    Ok(answer.trim() == "yes")
}
