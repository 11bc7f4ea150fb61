//! The verbs by which people and scripts use a broker: any node of any cluster, over HTTPS.
//!
//! They know the REST API as it is written down, and nothing of the broker's inside. Most are one
//! request and the way its answer is told ([`order::Order`]); sending, receiving and logging in are
//! more than that. Whatever they ask goes to the next node when one does not answer
//! ([`asking::Broker`]), and is asked twice only where that is as good as once.

mod access;
mod asking;
mod cluster;
mod grants;
mod keys;
mod last_received;
mod lines;
mod login;
mod looking;
pub(super) mod names;
mod order;
mod output;
mod profile;
mod progress;
mod queues;
mod receiving;
mod redriving;
mod send_request;
mod sending;
mod settings;
mod settling;
mod table;
mod topics;
mod users;
mod words;

use super::exit::{Ends, FAILURE};
use super::recovering;
use access::AccessFlags;
use asking::RemoteBroker;
use clap::{Args, Subcommand};
use cluster::ClusterVerb;

/// What a verb asks, and whom.
#[derive(Debug, Args)]
pub(super) struct Asks<T: Args> {
    #[command(flatten)]
    what: T,
    #[command(flatten)]
    access: AccessFlags,
}

/// The same, where there are verbs below the verb.
#[derive(Debug, Args)]
pub(super) struct AsksOneOf<T: Subcommand> {
    #[command(subcommand)]
    what: T,
    #[command(flatten)]
    access: AccessFlags,
}

#[derive(Debug, Args)]
pub(super) struct Nothing {}

#[derive(Debug, Subcommand)]
#[expect(private_interfaces, reason = "what a verb takes is between the verb and `carry_out`")]
pub(super) enum RemoteVerb {
    /// Log in, and remember it
    Login(Asks<login::LoginFlags>),
    /// Log out, and forget it
    Logout(Asks<Nothing>),
    /// Register, show, change and delete users
    #[command(after_help = "Examples:\n  tertulia user create alice\n  \
                            tertulia user delete bob --owned transfer --new-owner alice")]
    User(AsksOneOf<users::UserVerb>),
    /// Create, show, change, share and delete queues
    #[command(
        after_help = "Examples:\n  tertulia queue create orders --lease 2m --max-failures 5\n  \
                            tertulia queue grant orders bob send,receive\n  \
                            tertulia queue delete orders --messages drain"
    )]
    Queue(AsksOneOf<queues::QueueVerb>),
    /// Send a message to a queue
    Send(Asks<sending::SendFlags>),
    /// Receive messages from a queue or a subscription
    Receive(Asks<receiving::ReceiveFlags>),
    /// Acknowledge messages: their work is done
    Ack(Asks<settling::AckFlags>),
    /// Give messages back
    Release(Asks<settling::ReleaseFlags>),
    /// Keep messages for longer
    Extend(Asks<settling::ExtendFlags>),
    /// Look at messages without taking them
    Browse(Asks<looking::BrowseFlags>),
    /// Bring dead messages back to where they died
    Redrive(Asks<redriving::RedriveFlags>),
    /// Give a delayed message another time
    Reschedule(Asks<looking::RescheduleFlags>),
    /// Print the names that may come next on a command line, for the completions of shells
    #[command(hide = true)]
    Names(Asks<names::NamesFlags>),
    /// Delete all messages of a queue or a subscription
    Purge(Asks<looking::PurgeFlags>),
    /// Create, show, change, share and delete topics
    #[command(after_help = "Examples:\n  tertulia topic create news --retention 7d\n  \
                            tertulia topic grant news '*' subscribe")]
    Topic(AsksOneOf<topics::TopicVerb>),
    /// Subscribe to topics
    #[command(
        after_help = "Examples:\n  tertulia subscription create news chess --filter '*.chess'\n  \
                            tertulia receive news/chess --wait 20s\n  \
                            tertulia subscription create news archive --deliver-to news-archive"
    )]
    Subscription(AsksOneOf<topics::SubscriptionVerb>),
    /// Publish a message on a topic
    Publish(Asks<sending::PublishFlags>),
    /// Create, list and delete API keys
    Key(AsksOneOf<keys::KeyVerb>),
    /// Look at the cluster, and change which nodes are members
    Cluster(AsksOneOf<cluster::ClusterVerb>),
}

/// Does what the verb says.
pub(super) fn run(verb: RemoteVerb) -> Result<(), Ends> {
    let runtime = tokio::runtime::Builder::new_current_thread()
        .enable_all()
        .build()
        .map_err(|error| Ends::with(FAILURE, error))?;
    runtime.block_on(carry_out(verb))
}

async fn carry_out(verb: RemoteVerb) -> Result<(), Ends> {
    let broker = |access: &AccessFlags| RemoteBroker::new(access.access()?, access.output);
    let last = |access: &AccessFlags| {
        last_received::LastReceived::beside(access.profile().ok().as_deref())
    };
    let (order, access) = match verb {
        RemoteVerb::Login(asks) => return login::login(asks.what, &asks.access).await,
        RemoteVerb::Logout(asks) => return login::logout(&asks.access).await,
        RemoteVerb::Send(asks) => {
            return sending::send(&mut broker(&asks.access)?, asks.what).await;
        }
        RemoteVerb::Publish(asks) => {
            return sending::publish(&mut broker(&asks.access)?, asks.what).await;
        }
        RemoteVerb::Receive(asks) => {
            return receiving::receive(&mut broker(&asks.access)?, asks.what, &last(&asks.access))
                .await;
        }
        RemoteVerb::Ack(asks) => {
            return settling::ack(&mut broker(&asks.access)?, asks.what, &last(&asks.access)).await;
        }
        RemoteVerb::Release(asks) => {
            return settling::release(&mut broker(&asks.access)?, asks.what, &last(&asks.access))
                .await;
        }
        RemoteVerb::Extend(asks) => {
            return settling::extend(&mut broker(&asks.access)?, asks.what, &last(&asks.access))
                .await;
        }
        RemoteVerb::Cluster(asks) => match asks.what {
            ClusterVerb::Change(verb) => (verb.order(), asks.access),
            ClusterVerb::Status => return cluster::status(&mut broker(&asks.access)?).await,
            ClusterVerb::Recover(flags) => return recovering::recover(&flags).await,
        },
        RemoteVerb::User(asks) => {
            let mut broker = broker(&asks.access)?;
            let order = asks.what.order(&mut broker).await?;
            return order.carry_out(&mut broker).await.map(drop);
        }
        RemoteVerb::Queue(asks) => (asks.what.order(), asks.access),
        RemoteVerb::Topic(asks) => (asks.what.order(), asks.access),
        RemoteVerb::Subscription(asks) => (asks.what.order(), asks.access),
        RemoteVerb::Key(asks) => (asks.what.order()?, asks.access),
        RemoteVerb::Browse(asks) => (asks.what.order(), asks.access),
        RemoteVerb::Redrive(asks) => {
            return redriving::redrive(&mut broker(&asks.access)?, asks.what).await;
        }
        RemoteVerb::Names(asks) => {
            return names::complete(&mut broker(&asks.access)?, asks.what).await;
        }
        RemoteVerb::Reschedule(asks) => (asks.what.order(), asks.access),
        RemoteVerb::Purge(asks) => (asks.what.order(), asks.access),
    };
    order.carry_out(&mut broker(&access)?).await.map(drop)
}
