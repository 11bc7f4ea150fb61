// Linked into the static binaries by release.sh.
//
// Even a static glibc loads the plugins that /etc/nsswitch.conf names, and crashes in common ones such as systemd's
// `myhostname`. This restricts host lookups to the two built-in sources: /etc/hosts and DNS.
#include <nss.h>

__attribute__((constructor)) static void use_builtin_resolver(void) {
    __nss_configure_lookup("hosts", "files dns");
}
