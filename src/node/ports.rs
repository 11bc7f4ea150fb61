//! The ports that peers connect to. If a port is in use, a node that does not depend on peers
//! starts without it and binds it once it becomes free.

use super::start_error::StartError;
use crate::config::Settings;
use std::io::ErrorKind;
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;
use tertulia_base::backoff::jittered;
use tertulia_base::env::{DatagramSocket, Listener, Net, Rng, Spawn};
use tertulia_base::limits;
use tertulia_net::membership::{Membership, MembershipDeps};
use tertulia_net::rpc::PeerServer;

/// The bound RPC and gossip sockets.
struct Ports {
    rpc_listener: Box<dyn Listener>,
    /// `None` once gossip has taken the socket.
    gossip_socket: Option<Box<dyn DatagramSocket>>,
    /// The address of both sockets, as advertised to peers.
    advertised: SocketAddr,
}

/// Builds the gossip dependencies once the socket and the advertised address are available.
pub(super) type GossipFactory =
    Box<dyn FnOnce(Box<dyn DatagramSocket>, SocketAddr) -> MembershipDeps + Send + Sync>;

/// The endpoint at which peers reach this node.
pub(super) struct PeerEndpoint {
    net: Arc<dyn Net>,
    rng: Arc<dyn Rng>,
    settings: Settings,
    /// Gossip membership. Empty until gossip starts.
    membership: Membership,
    /// `None` until the ports are bound.
    ports: Option<Ports>,
    /// Set while gossip is waiting for the ports to be bound.
    pending_gossip: Option<GossipFactory>,
}

impl PeerEndpoint {
    /// Binds the ports. If `is_required` is false, a failure is only logged, and [`Self::serve`]
    /// retries later.
    ///
    /// # Errors
    /// Returns [`StartError::ListenPeers`] or [`StartError::Advertise`] if binding fails and
    /// `is_required` is true.
    pub(super) async fn open(
        net: Arc<dyn Net>,
        rng: Arc<dyn Rng>,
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
        let settings = settings.clone();
        Ok(Self {
            net,
            rng,
            settings,
            membership: Membership::default(),
            ports,
            pending_gossip: None,
        })
    }

    /// Returns the RPC listener, or `None` if the port is not bound yet.
    pub(super) fn listener(&self) -> Option<&dyn Listener> {
        self.ports.as_ref().map(|ports| &*ports.rpc_listener)
    }

    /// Returns the address advertised to peers, or `None` if the port is not bound yet.
    pub(super) fn advertised_addr(&self) -> Option<SocketAddr> {
        self.ports.as_ref().map(|ports| ports.advertised)
    }

    /// Returns the live view of gossip membership.
    pub(super) fn membership(&self) -> &Membership {
        &self.membership
    }

    /// Starts gossip, or defers it until the socket is bound.
    ///
    /// # Errors
    /// Returns [`StartError::Gossip`] if gossip fails to start.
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
            None => self.pending_gossip = Some(gossip),
        }
        Ok(())
    }

    /// Serves peer RPCs indefinitely. If the ports are not bound yet, first retries until they are.
    pub(super) async fn serve(mut self, server: PeerServer) {
        while self.ports.is_none() {
            tokio::time::sleep(jittered(limits::PEER_BIND_RETRY_INTERVAL, &*self.rng)).await;
            match Ports::open(&*self.net, &self.settings).await {
                Ok(ports) => self.ports = Some(ports),
                Err(error) => tracing::warn!(%error, "failed to open the peer port; retrying"),
            }
        }

        if let Some(gossip) = self.pending_gossip.take()
            && let Err(error) = self.start_gossip(gossip, &*server.spawn).await
        {
            tracing::error!(%error, "failed to start gossip; other nodes cannot join");
            return;
        }

        if let Some(ports) = self.ports {
            tracing::info!(address = %ports.advertised, "started listening for peers");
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

/// Selects the local address that peers can reach, preferring the listener's IP family. Loopback
/// qualifies only if the listener is on loopback.
fn select_advertised_addr(listen: IpAddr, addresses: &[SocketAddr]) -> Option<SocketAddr> {
    let mut candidates =
        addresses.iter().filter(|addr| listen.is_loopback() || !addr.ip().is_loopback());
    let first = candidates.clone().next();
    candidates.find(|addr| addr.is_ipv4() == listen.is_ipv4()).or(first).copied()
}

/// Returns the local address used to reach the seeds, or `fallback` if there is none. Used when the
/// host name resolves only to loopback, which is common.
async fn local_addr_for_seeds(
    net: &dyn Net,
    settings: &Settings,
    fallback: SocketAddr,
) -> SocketAddr {
    for seed in settings.cluster.seeds.iter().chain(&settings.cluster.join) {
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
