//! Chooses the proxy of a request by Go's rules, which Thanos and Prometheus follow.

use crate::variables::Variables;
use reqwest::{Proxy, Url};
use std::net::IpAddr;

/// Returns a proxy at `url` for all requests but those that the list `no_proxy` exempts, or `None` if `url` is invalid.
/// As in Prometheus, loopback is exempt only if there is a list.
pub fn proxy_except(url: &str, no_proxy: &str) -> Option<Proxy> {
    let (proxy, no_proxy) = (parse(url)?, no_proxy.to_owned());
    Some(Proxy::custom(move |url| {
        (no_proxy.is_empty() || !is_exempt(url, &no_proxy)).then(|| proxy.clone())
    }))
}

pub(super) fn of_environment() -> Option<Proxy> {
    let variables = Variables::of_process();
    let get = |name: &str| variables.get(name).or(variables.get(&name.to_ascii_lowercase()));
    let [http, https, all] = ["HTTP_PROXY", "HTTPS_PROXY", "ALL_PROXY"].map(|name| {
        let url = parse(get(name)?);
        if url.is_none() {
            tracing::warn!("{name} has no effect: it is not a valid URL");
        }
        url
    });
    // Go ignores this variable, so one that is meant for SOCKS clients must not make requests fail.
    let all = all.filter(|url| url.scheme().starts_with("http"));
    let (http, https) = (http.or(all.clone()), https.or(all));
    http.as_ref().or(https.as_ref())?;
    let no_proxy = get("NO_PROXY").unwrap_or_default().to_owned();
    Some(Proxy::custom(move |url| {
        let proxy = if url.scheme() == "https" { &https } else { &http };
        proxy.clone().filter(|_| !is_exempt(url, &no_proxy))
    }))
}

fn parse(text: &str) -> Option<Url> {
    let scheme = if text.contains("://") { "" } else { "http://" };
    Url::parse(&format!("{scheme}{text}")).ok().filter(Url::has_host)
}

fn address_of(host: &str) -> Option<IpAddr> {
    let address: IpAddr = host.trim_start_matches('[').trim_end_matches(']').parse().ok()?;
    Some(address.to_canonical())
}

fn is_exempt(url: &Url, no_proxy: &str) -> bool {
    let host = url.host_str().unwrap_or_default();
    let address = address_of(host);
    let matches = |entry: &str| {
        if let Some((network, bits)) = entry.split_once('/') {
            return address.is_some_and(|address| is_within(address, network, bits) == Some(true));
        }
        let name = match entry.rsplit_once(':').filter(|_| address_of(entry).is_none()) {
            Some((name, port)) if port.is_empty() || port.parse().ok() == url.port_or_known_default() => name,
            Some(_) => return false,
            None => entry,
        };
        match name.strip_prefix("*.").or(name.strip_prefix('.')) {
            _ if entry == "*" => true,
            _ if address.is_some() => address == address_of(name),
            Some(domain) => host.ends_with(&format!(".{domain}")),
            None => !name.is_empty() && (host == name || host.ends_with(&format!(".{name}"))),
        }
    };
    host == "localhost"
        || address.is_some_and(|address| address.is_loopback())
        || no_proxy.to_ascii_lowercase().split(',').map(str::trim).any(matches)
}

fn is_within(address: IpAddr, network: &str, bits: &str) -> Option<bool> {
    let common = match (address, address_of(network)?) {
        (IpAddr::V4(one), IpAddr::V4(other)) => (one.to_bits() ^ other.to_bits()).leading_zeros(),
        (IpAddr::V6(one), IpAddr::V6(other)) => (one.to_bits() ^ other.to_bits()).leading_zeros(),
        _ => return None,
    };
    Some(common >= bits.parse().ok()?)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn exemptions_follow_the_rules_of_go() {
        for (list, exempt, proxied) in [
            ("", "localhost:9 127.8.0.1 [::1]:9", "a.test a.test. 192.0.2.1"),
            ("a, *", "a.test 192.0.2.1", ""),
            (" A.test ,", "a.test b.a.test:9", "ba.test"),
            (".a.test,*.b.test", "x.a.test x.b.test", "a.test b.test"),
            ("a.test:9000,b.test:443", "a.test:9000 https://b.test", "a.test b.test"),
            (
                "192.0.2.1:9,192.0.2.2,.3",
                "192.0.2.1:9 192.0.2.2:9",
                "192.0.2.1 192.0.2.3",
            ),
            (
                "192.0.2.0/25,2001:db8::/64",
                "192.0.2.127 [2001:db8::1]",
                "192.0.2.128 [2001:db8:1::1]",
            ),
            (
                "2001:db8::1,[2001:db8::2]:9",
                "[2001:db8::1]:9 [2001:db8::2]:9",
                "[2001:db8::2]",
            ),
        ] {
            for (hosts, expected) in [(exempt, true), (proxied, false)] {
                for host in hosts.split_whitespace() {
                    assert_eq!(is_exempt(&parse(host).unwrap(), list), expected, "{host} with {list}");
                }
            }
        }
    }
}
