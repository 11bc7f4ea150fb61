//! The verbs by which people and scripts use a broker: any node of any cluster, over HTTPS.
//!
//! They know the REST API as it is written down, and nothing of the broker's inside. Most are one
//! request and the way its answer is told ([`request::TargetFirst`]); sending, receiving and logging in are
//! more than that. Whatever they ask goes to the next node when one does not answer
//! ([`broker::Broker`]), and is asked twice only where that is as good as once.

mod access;
mod api_keys;
mod broker;
mod browse;
mod cluster;
mod grants;
mod last_received;
mod lines;
mod login;
pub(super) mod names;
mod output;
mod parsers;
mod profile;
mod progress;
mod queues;
mod receive;
mod redrive;
mod request;
mod send;
mod send_request;
mod settings;
mod settle;
mod table;
mod topics;
mod users;

use super::exit::{CliError, FAILURE};
use super::recover;
use access::AccessFlags;
use broker::RemoteBroker;
use clap::{Args, Subcommand};
use cluster::ClusterCommand;

/// What a verb asks, and whom.
#[derive(Debug, Args)]
pub(super) struct RemoteArgs<T: Args> {
    #[command(flatten)]
    flags: T,
    #[command(flatten)]
    access: AccessFlags,
}

/// The same, where there are verbs below the verb.
#[derive(Debug, Args)]
pub(super) struct RemoteSubcommand<T: Subcommand> {
    #[command(subcommand)]
    command: T,
    #[command(flatten)]
    access: AccessFlags,
}

#[derive(Debug, Args)]
pub(super) struct NoFlags {}

#[derive(Debug, Subcommand)]
#[expect(private_interfaces, reason = "only `dispatch` uses the flags of a command")]
pub(super) enum RemoteCommand {
    /// Log in, and remember it
    Login(RemoteArgs<login::LoginFlags>),
    /// Log out, and forget it
    Logout(RemoteArgs<NoFlags>),
    /// Register, show, change and delete users
    #[command(after_help = "Examples:\n  tertulia user create alice\n  \
                            tertulia user delete bob --owned transfer --new-owner alice")]
    User(RemoteSubcommand<users::UserCommand>),
    /// Create, show, change, share and delete queues
    #[command(
        after_help = "Examples:\n  tertulia queue create orders --lease 2m --max-failures 5\n  \
                            tertulia queue grant orders bob send,receive\n  \
                            tertulia queue delete orders --messages drain"
    )]
    Queue(RemoteSubcommand<queues::QueueCommand>),
    /// Send a message to a queue
    Send(RemoteArgs<send::SendFlags>),
    /// Receive messages from a queue or a subscription
    Receive(RemoteArgs<receive::ReceiveFlags>),
    /// Acknowledge messages: their work is done
    Ack(RemoteArgs<settle::AckFlags>),
    /// Give messages back
    Release(RemoteArgs<settle::ReleaseFlags>),
    /// Keep messages for longer
    Extend(RemoteArgs<settle::ExtendFlags>),
    /// Look at messages without taking them
    Browse(RemoteArgs<browse::BrowseFlags>),
    /// Bring dead messages back to where they died
    Redrive(RemoteArgs<redrive::RedriveFlags>),
    /// Give a delayed message another time
    Reschedule(RemoteArgs<browse::RescheduleFlags>),
    /// Print the names that may come next on a command line, for the completions of shells
    #[command(hide = true)]
    Names(RemoteArgs<names::NamesFlags>),
    /// Delete all messages of a queue or a subscription
    Purge(RemoteArgs<browse::PurgeFlags>),
    /// Create, show, change, share and delete topics
    #[command(after_help = "Examples:\n  tertulia topic create news --retention 7d\n  \
                            tertulia topic grant news '*' subscribe")]
    Topic(RemoteSubcommand<topics::TopicCommand>),
    /// Subscribe to topics
    #[command(
        after_help = "Examples:\n  tertulia subscription create news chess --filter '*.chess'\n  \
                            tertulia receive news/chess --wait 20s\n  \
                            tertulia subscription create news archive --deliver-to news-archive"
    )]
    Subscription(RemoteSubcommand<topics::SubscriptionCommand>),
    /// Publish a message on a topic
    Publish(RemoteArgs<send::PublishFlags>),
    /// Create, list and delete API keys
    ApiKey(RemoteSubcommand<api_keys::ApiKeyCommand>),
    /// Look at the cluster, and change which nodes are members
    Cluster(RemoteSubcommand<cluster::ClusterCommand>),
}

/// Does what the verb says.
pub(super) fn run(command: RemoteCommand) -> Result<(), CliError> {
    let runtime = tokio::runtime::Builder::new_current_thread()
        .enable_all()
        .build()
        .map_err(|error| CliError::new(FAILURE, error))?;
    runtime.block_on(dispatch(command))
}

async fn dispatch(command: RemoteCommand) -> Result<(), CliError> {
    let broker = |access: &AccessFlags| RemoteBroker::new(access.resolve()?, access.output);
    let last = |access: &AccessFlags| {
        last_received::LastReceived::for_profile(access.profile_path().ok().as_deref())
    };
    let (request, access) = match command {
        RemoteCommand::Login(args) => return login::login(args.flags, &args.access).await,
        RemoteCommand::Logout(args) => return login::logout(&args.access).await,
        RemoteCommand::Send(args) => {
            return send::send(&mut broker(&args.access)?, args.flags).await;
        }
        RemoteCommand::Publish(args) => {
            return send::publish(&mut broker(&args.access)?, args.flags).await;
        }
        RemoteCommand::Receive(args) => {
            return receive::receive(&mut broker(&args.access)?, args.flags, &last(&args.access))
                .await;
        }
        RemoteCommand::Ack(args) => {
            return settle::ack(&mut broker(&args.access)?, args.flags, &last(&args.access)).await;
        }
        RemoteCommand::Release(args) => {
            return settle::release(&mut broker(&args.access)?, args.flags, &last(&args.access))
                .await;
        }
        RemoteCommand::Extend(args) => {
            return settle::extend(&mut broker(&args.access)?, args.flags, &last(&args.access))
                .await;
        }
        RemoteCommand::Cluster(args) => match args.command {
            ClusterCommand::Change(command) => (command.into_request(), args.access),
            ClusterCommand::Status => return cluster::status(&mut broker(&args.access)?).await,
            ClusterCommand::Recover(flags) => return recover::recover(&flags).await,
        },
        RemoteCommand::User(args) => {
            let mut broker = broker(&args.access)?;
            let request = args.command.into_request(&mut broker).await?;
            return request.execute(&mut broker).await.map(drop);
        }
        RemoteCommand::Queue(args) => (args.command.into_request(), args.access),
        RemoteCommand::Topic(args) => (args.command.into_request(), args.access),
        RemoteCommand::Subscription(args) => (args.command.into_request(), args.access),
        RemoteCommand::ApiKey(args) => (args.command.into_request()?, args.access),
        RemoteCommand::Browse(args) => (args.flags.into_request(), args.access),
        RemoteCommand::Redrive(args) => {
            return redrive::redrive(&mut broker(&args.access)?, args.flags).await;
        }
        RemoteCommand::Names(args) => {
            return names::complete(&mut broker(&args.access)?, args.flags).await;
        }
        RemoteCommand::Reschedule(args) => (args.flags.into_request(), args.access),
        RemoteCommand::Purge(args) => (args.flags.into_request(), args.access),
    };
    request.execute(&mut broker(&access)?).await.map(drop)
}
