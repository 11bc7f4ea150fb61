//! Where other nodes connect to this one. If the port is taken, a node that does not need the others starts
//! without it, and opens it as soon as it is free.

use super::bootstrap::jittered;
use super::start_error::StartError;
use crate::config::Settings;
use std::io::ErrorKind;
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;
use tertulia_base::env::{DatagramSocket, Listener, Net, Rng, Spawn};
use tertulia_base::limits;
use tertulia_net::membership::{Membership, MembershipDeps};
use tertulia_net::rpc::PeerServer;

/// The open ports.
struct Ports {
    rpc_listener: Box<dyn Listener>,
    /// `None` once gossip has taken the socket.
    gossip_socket: Option<Box<dyn DatagramSocket>>,
    /// The address of both sockets, as other nodes are told it.
    advertised: SocketAddr,
}

/// What gossip is started with, once there is a socket for it and an address that others are told.
pub(super) type GossipFactory =
    Box<dyn FnOnce(Box<dyn DatagramSocket>, SocketAddr) -> MembershipDeps + Send + Sync>;

/// How other nodes reach this one.
pub(super) struct PeerEndpoint {
    net: Arc<dyn Net>,
    rng: Arc<dyn Rng>,
    settings: Settings,
    /// The members that seem alive: none before gossip starts.
    membership: Membership,
    /// `None`: they are not open yet.
    ports: Option<Ports>,
    /// Gossip that starts once the ports are open.
    gossip: Option<GossipFactory>,
}

impl PeerEndpoint {
    /// Opens the ports. `is_required`: the node can do nothing before others reach it.
    ///
    /// # Errors
    /// [`StartError::ListenPeers`] and [`StartError::Advertise`], if it is needed.
    pub(super) async fn open(
        (net, rng): (Arc<dyn Net>, Arc<dyn Rng>),
        settings: &Settings,
        is_required: bool,
    ) -> Result<Self, StartError> {
        let ports = match Ports::open(&*net, settings).await {
            Ok(ports) => Some(ports),
            Err(error) if is_required => return Err(error),
            Err(error) => {
                tracing::warn!(%error, "failed to open the peer port; other nodes cannot join until a retry succeeds");
                None
            }
        };
        let (settings, membership) = (settings.clone(), Membership::default());
        Ok(Self { net, rng, settings, membership, ports, gossip: None })
    }

    /// Where calls come in; `None`: nowhere yet.
    pub(super) fn listener(&self) -> Option<&dyn Listener> {
        self.ports.as_ref().map(|ports| &*ports.rpc_listener)
    }

    /// The members that seem alive, now and later.
    pub(super) fn membership(&self) -> &Membership {
        &self.membership
    }

    /// Starts gossip, now or as soon as there is a socket for it.
    ///
    /// # Errors
    /// [`StartError::Gossip`].
    pub(super) async fn start_gossip(
        &mut self,
        gossip: GossipFactory,
        spawn: &dyn Spawn,
    ) -> Result<(), StartError> {
        let ports = self.ports.as_mut();
        let socket = ports.and_then(|ports| Some((ports.gossip_socket.take()?, ports.advertised)));
        match socket {
            Some((gossip_socket, advertised)) => {
                self.membership.start(gossip(gossip_socket, advertised), spawn).await?;
            }
            None => self.gossip = Some(gossip),
        }
        Ok(())
    }

    /// Serves other nodes for ever; if the ports are not open yet, opens them first.
    pub(super) async fn serve(mut self, server: PeerServer) {
        while self.ports.is_none() {
            tokio::time::sleep(jittered(limits::PEER_BIND_RETRY_INTERVAL, &*self.rng)).await;
            match Ports::open(&*self.net, &self.settings).await {
                Ok(ports) => self.ports = Some(ports),
                Err(error) => tracing::warn!(%error, "failed to open the peer port; retrying"),
            }
        }
        if let Some(gossip) = self.gossip.take()
            && let Err(error) = self.start_gossip(gossip, &*server.spawn).await
        {
            tracing::error!(%error, "failed to start gossip; other nodes cannot join");
            return;
        }
        if let Some(ports) = self.ports {
            tracing::info!(at = %ports.advertised, "started listening for peers");
            server.run(&*ports.rpc_listener).await;
        }
    }
}

impl Ports {
    async fn open(net: &dyn Net, settings: &Settings) -> Result<Self, StartError> {
        let addr = settings.cluster_listen();
        let listen_error = |error| StartError::ListenPeers { addr, error };
        let rpc_listener = net.bind(addr).await.map_err(listen_error)?;
        let port = rpc_listener.local_addr().port();
        let gossip_socket =
            net.bind_datagrams(SocketAddr::new(addr.ip(), port)).await.map_err(listen_error)?;
        let host_port = settings.advertised_peer_addr();
        let resolved = match net.resolve(&host_port).await {
            Ok(addresses) if addresses.is_empty() => Err(ErrorKind::NotFound.into()),
            resolved => resolved,
        };
        let mut advertised = match resolved {
            Ok(addresses) => match select_advertised_addr(addr.ip(), &addresses) {
                Some(advertised) => advertised,
                None => local_addr_for_seeds(net, settings, addresses[0]).await,
            },
            Err(error) => return Err(StartError::Advertise { host_port, error }),
        };
        if advertised.port() == 0 {
            advertised.set_port(port);
        }
        Ok(Self { rpc_listener, gossip_socket: Some(gossip_socket), advertised })
    }
}

/// Which of a node's own addresses reaches it from elsewhere.
fn select_advertised_addr(listen: IpAddr, addresses: &[SocketAddr]) -> Option<SocketAddr> {
    let mut candidates =
        addresses.iter().filter(|addr| listen.is_loopback() || !addr.ip().is_loopback());
    let first = candidates.clone().next();
    candidates.find(|addr| addr.is_ipv4() == listen.is_ipv4()).or(first).copied()
}

/// This node's address for others, where its own name stands for loopback, as on many machines: the one
/// from which it reaches the other seeds.
async fn local_addr_for_seeds(
    net: &dyn Net,
    settings: &Settings,
    fallback: SocketAddr,
) -> SocketAddr {
    for seed in &settings.cluster.seeds {
        for remote in net.resolve(seed).await.unwrap_or_default() {
            let listen = settings.cluster_listen().ip();
            let is_usable = |local_ip: &IpAddr| {
                !local_ip.is_loopback() && (local_ip.is_ipv4() || listen.is_ipv6())
            };
            let local_ip = net.local_ip_for(remote).filter(is_usable);
            if let Some(local_ip) = local_ip {
                return SocketAddr::new(local_ip, fallback.port());
            }
        }
    }
    fallback
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::net::Ipv4Addr;
    use tertulia_base::env::SystemNet;

    #[test]
    fn advertised_address_is_reachable_by_peers() {
        let select = |listen: &str, addresses: &[&str]| {
            let addresses: Vec<SocketAddr> =
                addresses.iter().map(|addr| addr.parse().expect("valid address")).collect();
            let listen = listen.parse().expect("valid address");
            select_advertised_addr(listen, &addresses).map(|addr| addr.to_string())
        };
        let loopback = "127.0.1.1:7421";
        assert_eq!(select("0.0.0.0", &[loopback]), None);
        assert_eq!(
            select("0.0.0.0", &[loopback, "10.0.0.1:7421"]).as_deref(),
            Some("10.0.0.1:7421")
        );
        assert_eq!(select("127.0.0.1", &[loopback]).as_deref(), Some(loopback));
        let dual_stack = ["[2001:db8::1]:7421", "10.0.0.1:7421"];
        assert_eq!(select("0.0.0.0", &dual_stack).as_deref(), Some(dual_stack[1]));
        assert_eq!(select("::", &dual_stack).as_deref(), Some(dual_stack[0]));
        assert_eq!(select("0.0.0.0", &dual_stack[..1]).as_deref(), Some(dual_stack[0]));
        let local_ip = SystemNet.local_ip_for("127.0.0.1:7".parse().expect("valid address"));
        assert_eq!(local_ip, Some(Ipv4Addr::LOCALHOST.into()));
    }
}
