//! The `cluster.*` settings, which control cluster membership and peer addresses.

use super::settings::{HostPort, HttpSettings, InvalidSetting, Settings, check_advertise, invalid};
use super::sources::RawCluster;
use std::collections::BTreeSet;
use std::net::SocketAddr;
use tertulia_base::limits;
use tertulia_base::names::{QueueName, Zone};

/// The `cluster.*` settings.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ClusterSettings {
    /// `cluster.name`: follows the same rules as a queue name. All keys are derived from it and the
    /// secret.
    pub name: String,
    /// `cluster.listen`: see [`Settings::cluster_listen`].
    pub listen: Option<SocketAddr>,
    /// `cluster.advertise`: see [`Settings::advertised_peer_addr`].
    pub advertise: Option<HostPort>,
    /// `cluster.seeds`: lowercase addresses of cluster nodes. To bootstrap, it must list all
    /// initial members.
    pub seeds: BTreeSet<String>,
    /// `cluster.bootstrap_expect`: the number of initial members.
    pub bootstrap_expect: Option<u64>,
    /// `cluster.join`: the lowercase address of a member to join through. If set, the node never
    /// bootstraps a cluster.
    pub join: Option<String>,
    /// `cluster.zone`: the machine's failure domain.
    pub zone: Option<Zone>,
}

impl Default for ClusterSettings {
    fn default() -> Self {
        Self {
            name: "tertulia".to_owned(),
            listen: None,
            advertise: None,
            seeds: BTreeSet::new(),
            bootstrap_expect: None,
            join: None,
            zone: None,
        }
    }
}

impl Settings {
    /// Returns the listen address for peers: `cluster.listen` if set, otherwise `http.listen` with
    /// the next port. Port 0 means any free port.
    pub fn cluster_listen(&self) -> SocketAddr {
        let http = self.http.listen;
        let default_addr = SocketAddr::new(
            http.ip(),
            match http.port() {
                0 => 0,
                port => port.checked_add(1).unwrap_or(0),
            },
        );
        self.cluster.listen.unwrap_or(default_addr)
    }

    /// Returns the host and port advertised to peers, in the form used in `cluster.seeds`.
    pub fn advertised_peer_addr(&self) -> String {
        let listen = self.cluster_listen();
        let address = match (&self.cluster.advertise, &self.http.advertise) {
            (Some(advertise), _) => advertise.to_string(),
            (None, Some(HostPort { host, .. })) if listen.ip().is_unspecified() => {
                HostPort { host: host.clone(), port: listen.port() }.to_string()
            }
            _ => listen.to_string(),
        };
        address.to_ascii_lowercase()
    }

    /// Returns the seeds and `cluster.join`, without this node's own address.
    pub fn other_seeds(&self) -> BTreeSet<String> {
        let mut seeds = self.cluster.seeds.clone();
        seeds.extend(self.cluster.join.clone());
        seeds.remove(&self.advertised_peer_addr());
        seeds
    }

    /// Checks that the seeds can bootstrap a cluster: they must include this node, and their number
    /// must match `cluster.bootstrap_expect` [BootstrapRequiresAllMembers]. Neither applies to a
    /// node that has already joined a cluster.
    pub(super) fn check_bootstrap(&self) -> Result<(), InvalidSetting> {
        let count = self.cluster.seeds.len() as u64;
        match self.cluster.bootstrap_expect {
            None | Some(0 | 1) if count == 0 => return Ok(()),
            Some(expected) if count == 0 => {
                let problem = format!("{expected} nodes are expected, but cluster.seeds is empty");
                return invalid(
                    "cluster.bootstrap_expect",
                    problem,
                    "list their addresses in cluster.seeds",
                );
            }
            None => {
                let problem = format!("required because cluster.seeds lists {count} nodes");
                let fix = format!("set it to {count}, or use --join to join an existing cluster");
                return invalid("cluster.bootstrap_expect", problem, fix);
            }
            Some(expected) if expected != count => {
                let problem =
                    format!("{expected} nodes are expected, but cluster.seeds lists {count}");
                let fix = "make the two settings match, and use the same values on every node";
                return invalid("cluster.bootstrap_expect", problem, fix);
            }
            Some(_) => {}
        }

        let own_addr = self.advertised_peer_addr();
        if self.cluster.seeds.contains(&own_addr) {
            return Ok(());
        }
        let problem = format!("this node's address, {own_addr}, is not in the list");
        let fix = "add it, or set cluster.advertise to this node's entry in the list";
        invalid("cluster.seeds", problem, fix)
    }
}

pub(super) fn check(
    raw: &RawCluster,
    http: &HttpSettings,
) -> Result<ClusterSettings, InvalidSetting> {
    // Cluster names follow the same rules as queue names.
    if let Err(e) = QueueName::parse(&raw.name) {
        return invalid("cluster.name", e.to_string(), "choose another name");
    }
    let zone = match raw.zone.as_deref().map(Zone::parse).transpose() {
        Ok(zone) => zone,
        Err(e) => return invalid("cluster.zone", e.to_string(), "choose another name"),
    };

    let listen = raw.listen.as_deref().map(check_listen).transpose()?;
    let seeds = check_seeds(raw.seeds.as_deref().unwrap_or_default())?;
    let join = raw.join.as_deref().map(check_join).transpose()?;

    let advertise = match (&raw.advertise, listen) {
        (Some(text), _) => {
            let ip = listen.map_or(http.listen.ip(), |listen| listen.ip());
            check_advertise("cluster.advertise", Some(text), ip, "other nodes")?
        }
        // Otherwise the host is taken from `http.advertise`.
        (None, Some(listen)) if http.advertise.is_none() => {
            check_advertise("cluster.advertise", None, listen.ip(), "other nodes")?
        }
        (None, _) => None,
    };

    let name = raw.name.clone();
    let bootstrap_expect = raw.bootstrap_expect;
    Ok(ClusterSettings { name, listen, advertise, seeds, bootstrap_expect, join, zone })
}

fn check_listen(text: &str) -> Result<SocketAddr, InvalidSetting> {
    text.parse().or_else(|_| {
        let problem = format!("`{text}` is not an IP address and port");
        invalid("cluster.listen", problem, "use an address such as 127.0.0.1:7421 or [::1]:7421")
    })
}

fn check_join(text: &str) -> Result<String, InvalidSetting> {
    match HostPort::parse(text) {
        Some(address) => Ok(address.to_string().to_ascii_lowercase()),
        None => invalid(
            "cluster.join",
            format!("`{text}` is not a host and port"),
            "use the cluster address of a member, such as broker1.example.com:7421",
        ),
    }
}

fn check_seeds(raw: &[String]) -> Result<BTreeSet<String>, InvalidSetting> {
    if raw.len() > limits::SEEDS_MAX {
        let fix = format!("list at most {}", limits::SEEDS_MAX);
        return invalid("cluster.seeds", format!("too many addresses ({})", raw.len()), fix);
    }

    let mut seeds = BTreeSet::new();
    for seed in raw {
        let Some(address) = HostPort::parse(seed) else {
            let problem = format!("`{seed}` is not a host and port");
            return invalid(
                "cluster.seeds",
                problem,
                "use addresses such as broker1.example.com:7421",
            );
        };
        if !seeds.insert(address.to_string().to_ascii_lowercase()) {
            let problem = format!("`{seed}` is listed twice");
            return invalid("cluster.seeds", problem, "list each node once");
        }
    }
    Ok(seeds)
}
