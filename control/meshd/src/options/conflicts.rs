//! Finds the options that are valid on their own, but not together.

use mesh_api::SOCKET_PATH_MAX;
use mesh_image::Proxies;

use super::Options;

impl Options {
    /// Lists the conflicts between options, each as the option at fault and the reason.
    #[must_use]
    pub fn contradictions(&self) -> Vec<(&'static str, String)> {
        let mut conflicts = Vec::new();
        if let (Some(advertised), Some(data)) = (self.advertise_addr, self.data_path_addr)
            && advertised.is_ipv4() != data.is_ipv4()
        {
            let why = format!("{data} and the advertised {advertised} are IPv4 and IPv6");
            conflicts.push(("data_path_addr", why));
        }
        let has_zone_settings = self.dns_zone_addr.is_some() || !self.dns_zone_servers.0.is_empty();
        if self.dns_zone.is_some() && self.dns_zone_addr.is_none() {
            conflicts.push(("dns_zone", "it needs an address: set `dns_zone_addr` too".to_owned()));
        } else if self.dns_zone.is_none() && has_zone_settings {
            conflicts.push(("dns_zone", "the zone's other settings need its name".to_owned()));
        }
        if let Err(why) = self.cluster().check_pools() {
            conflicts.push(("default_addr_pool", why));
        }
        if let Err(why) = self.logging().check() {
            let known = mesh_types::logging::DRIVERS.contains(&self.log_driver.as_str());
            let culprit = if known { "log_opts" } else { "log_driver" };
            conflicts.push((culprit, why));
        }
        let Proxies { http, https, .. } = self.proxies();
        for (key, url) in [("http_proxy", http), ("https_proxy", https)] {
            conflicts.extend(url.check().err().map(|why| (key, why.to_owned())));
        }
        if self.login_addr.is_some() && self.api_addr.is_none() {
            let why = "a login gives access to the remote API: set `api_addr` too";
            conflicts.push(("login_addr", why.to_owned()));
        }
        let length = self.socket.as_os_str().len();
        if length > SOCKET_PATH_MAX {
            let why = format!("{length} bytes: a socket's path must not exceed {SOCKET_PATH_MAX}");
            conflicts.push(("socket", why));
        }
        if let Some(group) = &self.socket_group
            && self.socket.starts_with(&self.state_dir)
        {
            let why = format!(
                "`{group}` cannot reach {}: only root can access {}",
                self.socket.display(),
                self.state_dir.display()
            );
            conflicts.push(("socket_group", why));
        }
        conflicts
    }
}
