Name: tenfour
Version: %{version_}
Release: 1
Summary: Distributed, erasure-coded S3 object store
License: Apache-2.0
Requires: glibc >= %{glibc_}
Recommends: libibverbs librdmacm
Requires(pre): shadow-utils
AutoReqProv: no

%description
Cuts every object into 10 data and 4 parity shards, writes them to 14 nodes at once, by RDMA where there is some, and reads the object
back while any 10 are left.

%install
cp -a %{root_}/. %{buildroot}/
mv %{buildroot}/usr/share/zsh/vendor-completions %{buildroot}/usr/share/zsh/site-functions

%pre
getent group tenfour >/dev/null || groupadd --system tenfour
getent passwd tenfour >/dev/null || useradd --system --gid tenfour --home-dir /var/lib/tenfour --no-create-home --shell /sbin/nologin tenfour

%post
install -d -o tenfour -g tenfour -m 700 /etc/tenfour /var/lib/tenfour
for file in /usr/local/bin/tenfour /etc/systemd/system/tenfour@.service /etc/systemd/system/tenfour-exporter.service; do
    [ ! -e "$file" ] || echo "tenfour: $file was installed by hand and counts for more than this package: remove it" >&2
done
[ ! -d /run/systemd/system ] || systemctl daemon-reload || :

%preun
[ "$1" != 0 ] || [ ! -d /run/systemd/system ] || systemctl disable --now tenfour@meta tenfour@node tenfour@gateway tenfour-exporter || :

%files
%defattr(-,root,root)
/usr/bin/tenfour
/usr/lib/systemd/system/*
/usr/lib/sysusers.d/tenfour.conf
/usr/lib/tmpfiles.d/tenfour.conf
/usr/share/bash-completion/completions/tenfour
/usr/share/zsh/site-functions/_tenfour
/usr/share/fish/vendor_completions.d/tenfour.fish
/usr/share/man/man1/*
%doc /usr/share/doc/tenfour
%license /usr/share/licenses/tenfour
