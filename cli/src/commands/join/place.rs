//! The place of a machine in the cluster's file: which host it is, with an id that none ever had, and in whose place it comes.

use anyhow::{Context, Result, bail};
use std::collections::{BTreeMap, BTreeSet};
use tenfour_daemon::config::{Host, Shared};
use tenfour_daemon::joining::hosts;
use tenfour_metadata_client::api::Config;
use tenfour_report::units::ByteSize;
use tenfour_types::HostPort;
use toml::{Table, Value};

/// Ids of hosts are below this, and the disks of host 7 have the ids from 7000 on.
const IDS: u32 = 1000;

/// What the machine is to be.
#[derive(Clone, Debug, Default)]
pub struct Wishes {
    /// What `hostname` says there.
    pub name: String,
    /// Where the others reach it.
    pub address: String,
    /// What fails together.
    pub rack: Option<String>,
    /// What it runs; empty: what the file says, else a node.
    pub roles: Vec<String>,
    /// The folders of its disks; empty: those of all nodes.
    pub disks: Vec<String>,
    /// What each may fill.
    pub capacity: Option<ByteSize>,
    /// The host in whose place it comes, by its name or id, or the number of a metadata replica.
    pub replaces: Option<String>,
}

/// What the cluster has, or had.
#[derive(Clone, Debug, Default)]
pub struct Taken {
    /// Nodes.
    pub nodes: BTreeSet<u32>,
    /// Those that were removed: nobody gets their numbers again.
    pub removed: BTreeSet<u32>,
    /// Disks.
    pub disks: BTreeSet<u32>,
    /// Metadata replicas, and where they are.
    pub replicas: BTreeMap<u64, HostPort>,
}

/// A machine's place.
#[derive(Debug)]
pub struct Place {
    /// The id of the host.
    pub id: u32,
    /// The text of `cluster.toml`, with it.
    pub text: String,
    /// What was added for it; none where the file had it already.
    pub section: Option<String>,
}

/// The host that is gone for good, and its metadata replica.
struct Gone {
    host: Option<u32>,
    replica: Option<u64>,
    /// The replica has another number than the file says: it lost its store once.
    is_renumbered: bool,
}

impl Taken {
    fn runs(&self, host: &Host) -> bool {
        let mut roles = host.roles();
        let has_replica = host.replica().is_some_and(|replica| self.replicas.contains_key(&replica));
        has_replica || roles.any(|role| role == "node") && self.nodes.contains(&host.id)
    }

    /// Whether nothing is left of a host but its number.
    fn is_gone(&self, id: u32) -> bool {
        self.removed.contains(&id) && !self.replicas.contains_key(&id.into())
    }

    fn has(&self, id: u32) -> bool {
        let disks = id * IDS..(id + 1) * IDS;
        self.nodes.contains(&id)
            || self.removed.contains(&id)
            || self.replicas.contains_key(&id.into())
            || self.disks.range(disks).next().is_some()
    }
}

/// Finds the place. `base` is the file as a replica's host has it, and the cluster knows the hosts that have joined since.
pub fn place(base: &str, config: &Config, taken: &Taken, wishes: &Wishes) -> Result<Place> {
    let mut joined = hosts(config);
    joined.retain(|id, _| !taken.is_gone(*id));
    refuse_namesake(&joined, taken, wishes)?;
    let listed: BTreeSet<u32> =
        Shared::read(table(base)?).map_or_else(|_| BTreeSet::new(), |shared| shared.ids().collect());
    joined.retain(|id, _| !listed.contains(id));
    // An attempt that was cut off goes on under its id.
    let earlier = joined.iter().find(|(id, section)| !taken.has(**id) && is_called(section, &wishes.name));
    let earlier = earlier.map(|(id, _)| *id);
    earlier.iter().for_each(|id| drop(joined.remove(id)));
    let text = joined.values().fold(base.trim_end().to_owned() + "\n", |text, section| text + section);
    let shared = Shared::read(table(&text)?)?;
    let gone = wishes.replaces.as_ref().map(|name| gone(&shared, taken, name)).transpose()?;

    let known = shared.host(&wishes.name).ok();
    if let Some(host) = known.filter(|host| gone.as_ref().is_none_or(|gone| gone.host != Some(host.id))) {
        if taken.runs(host) {
            bail!(
                "{} is in the cluster already, as host {1}. If that machine is gone for good, and this one comes in its place, say --replace {1}; else \
                 give this one a name of its own",
                host.name,
                host.id
            );
        }
        if taken.is_gone(host.id) && host.roles().any(|role| role == "node") {
            bail!(
                "{} was removed from the cluster as host {}, and cluster.toml still has it: give this machine a name of its own, or take that host out \
                 of the file at the metadata replica",
                host.name,
                host.id
            );
        }
        if !wishes.roles.is_empty() || !wishes.disks.is_empty() {
            bail!("cluster.toml says already what {} runs: leave out --roles and --disks", host.name);
        }
        return Ok(Place { id: host.id, text, section: None });
    }
    let ids: BTreeSet<u32> = shared.ids().collect();
    let last = ids.iter().chain(&taken.nodes).filter(|id| **id < IDS).max().copied().unwrap_or(0);
    let free = (last + 1..IDS).chain(1..=last).find(|id| !ids.contains(id) && !taken.has(*id));
    let id = earlier.or(free).context("there are 999 hosts already")?;
    let section = section(id, wishes, gone.as_ref());
    Ok(Place { id, text: text + &section, section: Some(section) })
}

/// Two machines of one name that join at the same time would get one id, and with it each other's disks.
fn refuse_namesake(joined: &BTreeMap<u32, String>, taken: &Taken, wishes: &Wishes) -> Result<()> {
    let is_new = |(id, section): &(&u32, &String)| !taken.has(**id) && is_called(section, &wishes.name);
    let Some((id, section)) = joined.iter().find(is_new) else { return Ok(()) };
    match own(section, "address") {
        Some(address) if !address.eq_ignore_ascii_case(&wishes.address) => bail!(
            "host {id}, at {address}, is called {} as well, and is about to join: give this machine a name of its own. If it is the same one, say \
             --address {address}",
            wishes.name
        ),
        _ => Ok(()),
    }
}

fn table(text: &str) -> Result<Table> {
    text.parse().context("the cluster's file is not a valid configuration")
}

/// What the section of a host says.
fn own(section: &str, option: &str) -> Option<String> {
    table(section).ok()?.get("host")?.get(0)?.get(option)?.as_str().map(str::to_owned)
}

fn is_called(section: &str, name: &str) -> bool {
    own(section, "name").is_some_and(|own| own.eq_ignore_ascii_case(name))
}

fn gone(shared: &Shared, taken: &Taken, name: &str) -> Result<Gone> {
    let is_meant = |host: &&Host| host.id.to_string() == name || host.name.eq_ignore_ascii_case(name);
    let Some(host) = shared.hosts.iter().find(is_meant) else {
        let replica = name.parse::<u64>().ok().filter(|replica| taken.replicas.contains_key(replica));
        if replica.is_none() {
            let known = taken.replicas.iter().map(|(id, address)| format!("{id} at {address}"));
            bail!(
                "--replace {name}: there is no such host, nor a metadata replica of that number ({})",
                known.collect::<Vec<_>>().join(", ")
            );
        }
        return Ok(Gone { host: None, replica, is_renumbered: true });
    };
    let address = shared.replica(host);
    let there = taken.replicas.iter().find(|(_, at)| at.to_string().eq_ignore_ascii_case(&address));
    let own = host.replica();
    let replica = own.map(|own| there.map_or(own, |(id, _)| *id));
    Ok(Gone { host: Some(host.id), replica, is_renumbered: replica != own })
}

/// What is added to the file.
fn section(id: u32, wishes: &Wishes, gone: Option<&Gone>) -> String {
    let quoted = |text: &str| Value::String(text.to_owned()).to_string();
    let mut text = format!("\n[[host]]\nname = {}\nid = {id}\n", quoted(&wishes.name));
    text += &format!("address = {}\n", quoted(&wishes.address));
    if let Some(rack) = &wishes.rack {
        text += &format!("rack = {}\n", quoted(rack));
    }
    if let Some(host) = gone.and_then(|gone| gone.host) {
        text += &format!("replaces = {host}\n");
    }
    let is_wanted = |role: &str| wishes.roles.iter().any(|wanted| wanted == role);
    if is_wanted("meta") {
        let replica = gone.filter(|gone| gone.is_renumbered).and_then(|gone| gone.replica);
        let own = replica.map_or("true".to_owned(), |replica| format!("{{ replaces = {replica} }}"));
        text += &format!("meta = {own}\n");
    }
    if is_wanted("node") || wishes.roles.is_empty() {
        let disks = wishes.disks.iter().map(|folder| quoted(folder)).collect::<Vec<_>>().join(", ");
        let disks = (!disks.is_empty()).then(|| format!("disks = [{disks}]"));
        let capacity = wishes.capacity.map(|capacity| format!("capacity = \"{capacity}\""));
        let own = disks.into_iter().chain(capacity).collect::<Vec<_>>().join(", ");
        text += &if own.is_empty() { "node = true\n".to_owned() } else { format!("node = {{ {own} }}\n") };
    }
    text + if is_wanted("gateway") { "gateway = true\n" } else { "" }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::sync::Arc;
    use tenfour_daemon::config::{MetaFile, NodeFile};
    use tenfour_daemon::joining::host;
    use tenfour_metadata_client::api::cluster::Identities;

    const BASE: &str = "[cluster]\nid = '5f'\nkey_file = 'key'\n[meta]\nfolder = '/meta'\n\
                        [node]\ndisks = ['/mnt/disk-{1...2}']\ncapacity = '1TiB'\n\
                        [[host]]\nname = 'storage-{1...3}'\nid = 1\nmeta = true\nnode = true\n";

    fn taken() -> Taken {
        let replicas = [1u64, 2, 3].map(|id| (id, format!("storage-{id}:9101").parse().unwrap()));
        let (nodes, disks) = ([1, 2, 3].into(), [1001, 2001, 3001, 4009].into());
        Taken { nodes, disks, replicas: replicas.into(), ..Taken::default() }
    }

    fn wishes(name: &str, roles: &[&str], replaces: Option<&str>) -> Wishes {
        Wishes {
            name: name.to_owned(),
            address: "10.0.0.9".to_owned(),
            roles: roles.iter().map(|role| (*role).to_owned()).collect(),
            replaces: replaces.map(str::to_owned),
            ..Wishes::default()
        }
    }

    fn knowing(places: &[&Place]) -> Config {
        let mut identities = Identities::default();
        for place in places {
            let (name, text) = host(place.id, place.section.as_ref().unwrap());
            identities.documents.insert(name, text.unwrap());
        }
        Config { identities: Arc::new(identities), ..Config::default() }
    }

    #[test]
    fn each_machine_gets_an_id_that_none_had_and_knows_who_joined_before() {
        let first = place(BASE, &Config::default(), &taken(), &wishes("new-a", &[], None)).unwrap();
        assert_eq!(first.id, 5, "a disk of 4 is left");
        let config = knowing(&[&first]);
        let again = place(BASE, &config, &taken(), &wishes("new-a", &["node"], None)).unwrap();
        assert_eq!((again.id, &again.text), (5, &first.text));
        let second = place(BASE, &config, &taken(), &wishes("new-b", &["node"], None)).unwrap();
        let shared = Shared::read(second.text.parse().unwrap()).unwrap();
        let names: Vec<_> = shared.hosts.iter().skip(3).map(|host| (host.id, &*host.name)).collect();
        assert_eq!(names, [(5, "new-a"), (6, "new-b")]);
        let node: NodeFile = shared.part(&shared.hosts[4], "node").unwrap().try_into().unwrap();
        assert_eq!((node.listen[0].as_str(), node.targets[1].id), ("10.0.0.9:9201", 6002));
        let elsewhere = Wishes { address: "10.0.0.8".to_owned(), ..wishes("new-b", &["node"], None) };
        let namesake = place(BASE, &knowing(&[&first, &second]), &taken(), &elsewhere).unwrap_err();
        assert!(namesake.to_string().contains("say --address 10.0.0.9"), "{namesake}");
        let known = place(&second.text, &config, &taken(), &wishes("new-c", &["node"], None)).unwrap();
        assert_eq!(known.id, 7, "the file had all of them");
    }

    #[test]
    fn a_machine_that_replaces_another_may_have_its_name() {
        let (config, roles) = (Config::default(), ["meta"]);
        let refused = place(BASE, &config, &taken(), &wishes("storage-2", &roles, None)).unwrap_err();
        assert!(refused.to_string().contains("say --replace 2"), "{refused}");
        for (name, gone) in [("storage-2", "2"), ("other", "storage-2")] {
            let place = place(BASE, &config, &taken(), &wishes(name, &roles, Some(gone))).unwrap();
            let shared = Shared::read(place.text.parse().unwrap()).unwrap();
            let part = shared.part(shared.host(name).unwrap(), "meta").unwrap();
            let replica: MetaFile = part.try_into().unwrap();
            assert_eq!((replica.id, replica.replaces), (5, Some(2)), "{name}");
        }
        // It lost its store once, and has had another number since.
        let mut taken = taken();
        let address = taken.replicas.remove(&2).unwrap();
        taken.replicas.insert(4, address);
        let renumbered = place(BASE, &config, &taken, &wishes("other", &roles, Some("2"))).unwrap();
        assert!(renumbered.section.unwrap().contains("meta = { replaces = 4 }"));
        let unknown = place(BASE, &config, &taken, &wishes("other", &roles, Some("9"))).unwrap_err();
        assert!(unknown.to_string().contains("4 at storage-2:9101"), "{unknown}");
    }

    #[test]
    fn a_host_that_the_file_has_already_is_as_it_says() {
        let (config, mut taken) = (Config::default(), taken());
        taken.nodes.remove(&3);
        taken.replicas.remove(&3);
        let listed = place(BASE, &config, &taken, &wishes("storage-3", &[], None)).unwrap();
        assert_eq!((listed.id, listed.section), (3, None));
        assert!(place(BASE, &config, &taken, &wishes("storage-3", &["gateway"], None)).is_err());
        taken.removed.insert(3);
        let removed = place(BASE, &config, &taken, &wishes("storage-3", &[], None)).unwrap_err();
        assert!(removed.to_string().contains("was removed"), "{removed}");
    }

    #[test]
    fn a_machine_whose_node_was_removed_joins_again_as_a_new_one() {
        let first = place(BASE, &Config::default(), &taken(), &wishes("new-a", &[], None)).unwrap();
        let taken = Taken { removed: [5].into(), ..taken() };
        let again = place(BASE, &knowing(&[&first]), &taken, &wishes("new-a", &[], None)).unwrap();
        assert_eq!(again.id, 6);
        let next = place(BASE, &knowing(&[&first, &again]), &taken, &wishes("new-b", &[], None)).unwrap();
        assert_eq!(next.id, 7);
    }
}
