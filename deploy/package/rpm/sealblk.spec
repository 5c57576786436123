# `build` beside this file defines the macros, and fills the top folder from the Debian package. Each scriptlet runs a script
# of that package, with the arguments that dpkg would give it.

# The files stay as they are.
%global __os_install_post %{nil}
%global debug_package %{nil}
%global _build_id_links none
# SHA-256 and zstd, which RHEL 9 accepts in FIPS mode, too.
%global _binary_filedigest_algorithm 8
%global _binary_payload w7.zstdio

# rpm tells no scriptlet which version it replaces.
%global replaced_version /var/lib/rpm-state/sealblk-version
# That of modules from packages. An administrator's own have 400.
%global module_priority 200

Name: sealblk
Version: %{deb_version}
Release: %{deb_revision}
Summary: %{deb_summary}
License: Apache-2.0
Packager: %{deb_maintainer}
Requires: systemd
Requires(pre,post,preun,postun): coreutils grep sed systemd
Recommends: ca-certificates
Suggests: clevis

%description
%include %{_topdir}/description

%install
cp --archive %{_topdir}/files/. %{buildroot}

%pre
rm -f %{replaced_version}
if [ "$1" -gt 1 ] && [ -x /usr/libexec/sealblk/prerm ]; then
    # Only the installed release knows how to go back from it, and its own scriptlets run too late for that.
    /usr/libexec/sealblk/prerm upgrade %{version}-%{release} || exit 1
    mkdir --parents "$(dirname %{replaced_version})"
    sealblk --version | sed -n '1s/^sealblk \([^ ]*\).*/\1/p' >%{replaced_version}
fi

%post
set -- configure "$(cat %{replaced_version} 2>/dev/null)"
rm -f %{replaced_version}
%include %{_topdir}/postinst

%posttrans
# The policy may be installed in the same transaction, after sealblk.
if [ -e /etc/selinux/config ] && command -v semodule >/dev/null; then
    if ! semodule --noreload --priority %{module_priority} --install /usr/share/selinux/packages/sealblk.cil; then
        echo "sealblk: warning: the SELinux module is not installed, so libvirt's VMs cannot use the disks" >&2
    elif selinuxenabled; then
        load_policy
        restorecon -R -i -x /run/sealblk /etc/libvirt/hooks/qemu.d/sealblk
    fi
fi

%preun
[ "$1" -eq 0 ] || exit 0
set -- remove
%include %{_topdir}/prerm

%postun
[ "$1" -eq 0 ] || exit 0
if command -v semodule >/dev/null && semodule --list-modules=full 2>/dev/null | grep --quiet '^%{module_priority} sealblk '; then
    semodule --noreload --priority %{module_priority} --remove sealblk
    if selinuxenabled; then
        load_policy
        restorecon -R -i -x /run/sealblk
    fi
fi
# rpm has no later step that would purge.
set -- purge
%include %{_topdir}/postrm

%files -f %{_topdir}/list
%defattr(-,root,root,-)
