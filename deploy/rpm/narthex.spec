# Packs the finished tree that deploy/package prepares.
%global __os_install_post %{nil}
%global debug_package %{nil}
%global _build_id_links none
%global _binary_payload w6.gzdio

Name: narthex
Version: %{narthex_version}
Release: 1
Summary: Long-term storage for Prometheus metrics
License: Apache-2.0
Requires(pre): /usr/sbin/useradd
Recommends: ca-certificates

%description
Narthex accepts remote write, OTLP and text, keeps the samples on disk and in
object storage, and serves PromQL and alerting rules over them.

%install
cp -a "%{tree}/." "%{buildroot}"

%pre
getent passwd narthex >/dev/null || useradd --system --user-group --home-dir /var/lib/narthex --shell /sbin/nologin narthex

%post
/usr/share/narthex/keep-private-state
if [ -d /run/systemd/system ]; then
    systemctl daemon-reload
    systemctl try-restart narthex.service || true
fi

%preun
if [ "$1" = 0 ] && [ -d /run/systemd/system ]; then
    systemctl disable --now narthex.service || true
fi

%files
%dir /etc/narthex
%config(noreplace) /etc/narthex/narthex.yml
%config(noreplace) /etc/default/narthex
/usr/bin/narthex
/usr/lib/systemd/system/narthex.service
/usr/share/bash-completion/completions/narthex
/usr/share/doc/narthex
/usr/share/fish/vendor_completions.d/narthex.fish
/usr/share/man/man1/*
/usr/share/narthex
/usr/share/zsh/site-functions/_narthex
