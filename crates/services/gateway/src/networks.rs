//! An endpoint's allowed networks.

use std::net::IpAddr;

use ipnet::IpNet;

/// An entry that does not parse allows nothing.
pub fn is_allowed(networks: &[String], address: IpAddr) -> bool {
    let contains = |network: &String| match network.parse::<IpNet>() {
        Ok(network) => network.contains(&address),
        Err(_) => network.parse() == Ok(address),
    };
    networks.is_empty() || networks.iter().any(contains)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_address_must_be_in_a_listed_network() {
        for (networks, address, expected) in [
            ("", "192.0.2.1", true),
            ("10.0.0.0/8 192.0.2.0/24", "192.0.2.1", true),
            ("192.0.2.1", "192.0.2.1", true),
            ("2001:db8::/32", "2001:db8::1", true),
            ("0.0.0.0/0", "2001:db8::1", false),
            ("10.0.0.0/8 nonsense", "127.0.0.1", false),
        ] {
            let list: Vec<String> = networks.split_whitespace().map(str::to_owned).collect();
            assert_eq!(
                is_allowed(&list, address.parse().unwrap()),
                expected,
                "{address} in {networks}"
            );
        }
    }
}
