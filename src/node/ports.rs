//! Where other nodes connect to this one. If the port is taken, a node that does not need the others starts
//! without it, and opens it as soon as it is free.

use super::birth::jittered;
use super::start_error::StartError;
use crate::config::Settings;
use std::io::ErrorKind;
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;
use tertulia_base::limits;
use tertulia_base::seams::{Datagrams, Listener, Net, Rng, Spawn};
use tertulia_net::membership::{Membership, MembershipParts};
use tertulia_net::rpc::Doors;

/// The open ports.
struct Ports {
    calls: Box<dyn Listener>,
    /// `None` once gossip has taken the socket.
    datagrams: Option<Box<dyn Datagrams>>,
    /// The address of both sockets, as other nodes are told it.
    told: SocketAddr,
}

/// What gossip is started with, once there is a socket for it and an address that others are told.
pub(super) type Gossip =
    Box<dyn FnOnce(Box<dyn Datagrams>, SocketAddr) -> MembershipParts + Send + Sync>;

/// How other nodes reach this one.
pub(super) struct Reach {
    net: Arc<dyn Net>,
    rng: Arc<dyn Rng>,
    settings: Settings,
    /// The members that seem alive: none before gossip starts.
    membership: Membership,
    /// `None`: they are not open yet.
    ports: Option<Ports>,
    /// Gossip that starts once the ports are open.
    gossip: Option<Gossip>,
}

impl Reach {
    /// Opens the ports. `is_needed`: the node can do nothing before others reach it.
    ///
    /// # Errors
    /// [`StartError::ListenPeers`] and [`StartError::Advertise`], if it is needed.
    pub(super) async fn open(
        (net, rng): (Arc<dyn Net>, Arc<dyn Rng>),
        settings: &Settings,
        is_needed: bool,
    ) -> Result<Self, StartError> {
        let ports = match Ports::open(&*net, settings).await {
            Ok(ports) => Some(ports),
            Err(error) if is_needed => return Err(error),
            Err(error) => {
                tracing::warn!(%error, "no other node can join this one: the port is tried again");
                None
            }
        };
        let (settings, membership) = (settings.clone(), Membership::default());
        Ok(Self { net, rng, settings, membership, ports, gossip: None })
    }

    /// Where calls come in; `None`: nowhere yet.
    pub(super) fn listener(&self) -> Option<&dyn Listener> {
        self.ports.as_ref().map(|ports| &*ports.calls)
    }

    /// The members that seem alive, now and later.
    pub(super) fn membership(&self) -> &Membership {
        &self.membership
    }

    /// Starts gossip, now or as soon as there is a socket for it.
    ///
    /// # Errors
    /// [`StartError::Gossip`].
    pub(super) async fn tell(
        &mut self,
        gossip: Gossip,
        spawn: &dyn Spawn,
    ) -> Result<(), StartError> {
        let ports = self.ports.as_mut();
        let socket = ports.and_then(|ports| Some((ports.datagrams.take()?, ports.told)));
        match socket {
            Some((datagrams, told)) => {
                self.membership.start(gossip(datagrams, told), spawn).await?;
            }
            None => self.gossip = Some(gossip),
        }
        Ok(())
    }

    /// Serves other nodes for ever; if the ports are not open yet, opens them first.
    pub(super) async fn serve(mut self, doors: Doors) {
        while self.ports.is_none() {
            tokio::time::sleep(jittered(limits::PORT_PERIOD, &*self.rng)).await;
            match Ports::open(&*self.net, &self.settings).await {
                Ok(ports) => self.ports = Some(ports),
                Err(error) => tracing::warn!(%error, "no other node can join this one yet"),
            }
        }
        if let Some(gossip) = self.gossip.take()
            && let Err(error) = self.tell(gossip, &*doors.spawn).await
        {
            tracing::error!(%error, "no other node can join this one");
            return;
        }
        if let Some(ports) = self.ports {
            tracing::info!(at = %ports.told, "other nodes reach this one");
            doors.run(&*ports.calls).await;
        }
    }
}

impl Ports {
    async fn open(net: &dyn Net, settings: &Settings) -> Result<Self, StartError> {
        let at = settings.cluster_listen();
        let busy = |error| StartError::ListenPeers { at, error };
        let calls = net.bind(at).await.map_err(busy)?;
        let port = calls.local_addr().port();
        let datagrams = net.bind_datagrams(SocketAddr::new(at.ip(), port)).await.map_err(busy)?;
        let host_port = settings.own_seed();
        let found = match net.resolve(&host_port).await {
            Ok(addresses) if addresses.is_empty() => Err(ErrorKind::NotFound.into()),
            found => found,
        };
        let mut told = match found {
            Ok(addresses) => match address_for_others(at.ip(), &addresses) {
                Some(told) => told,
                None => address_towards_seeds(net, settings, addresses[0]).await,
            },
            Err(error) => return Err(StartError::Advertise { host_port, error }),
        };
        if told.port() == 0 {
            told.set_port(port);
        }
        Ok(Self { calls, datagrams: Some(datagrams), told })
    }
}

/// Which of a node's own addresses reaches it from elsewhere.
fn address_for_others(listen: IpAddr, addresses: &[SocketAddr]) -> Option<SocketAddr> {
    let mut fit = addresses.iter().filter(|at| listen.is_loopback() || !at.ip().is_loopback());
    let first = fit.clone().next();
    fit.find(|at| at.is_ipv4() == listen.is_ipv4()).or(first).copied()
}

/// This node's address for others, where its own name stands for loopback, as on many machines: the one
/// from which it reaches the other seeds.
async fn address_towards_seeds(net: &dyn Net, settings: &Settings, own: SocketAddr) -> SocketAddr {
    for seed in &settings.cluster.seeds {
        for far in net.resolve(seed).await.unwrap_or_default() {
            let listen = settings.cluster_listen().ip();
            let fits = |near: &IpAddr| !near.is_loopback() && (near.is_ipv4() || listen.is_ipv6());
            let near = net.address_towards(far).filter(fits);
            if let Some(near) = near {
                return SocketAddr::new(near, own.port());
            }
        }
    }
    own
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::net::Ipv4Addr;
    use tertulia_base::seams::SystemNet;

    #[test]
    fn others_are_told_an_address_that_reaches_this_node() {
        let told = |listen: &str, addresses: &[&str]| {
            let addresses: Vec<SocketAddr> =
                addresses.iter().map(|at| at.parse().expect("an address")).collect();
            let listen = listen.parse().expect("an address");
            address_for_others(listen, &addresses).map(|at| at.to_string())
        };
        let own = "127.0.1.1:7421";
        assert_eq!(told("0.0.0.0", &[own]), None);
        assert_eq!(told("0.0.0.0", &[own, "10.0.0.1:7421"]).as_deref(), Some("10.0.0.1:7421"));
        assert_eq!(told("127.0.0.1", &[own]).as_deref(), Some(own));
        let both = ["[2001:db8::1]:7421", "10.0.0.1:7421"];
        assert_eq!(told("0.0.0.0", &both).as_deref(), Some(both[1]));
        assert_eq!(told("::", &both).as_deref(), Some(both[0]));
        assert_eq!(told("0.0.0.0", &both[..1]).as_deref(), Some(both[0]));
        let near = SystemNet.address_towards("127.0.0.1:7".parse().expect("an address"));
        assert_eq!(near, Some(Ipv4Addr::LOCALHOST.into()));
    }
}
