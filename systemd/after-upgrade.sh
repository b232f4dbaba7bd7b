#!/bin/sh
# The packages and install.sh run this when they have replaced the program: it restarts the agent, if one runs. An agent that rejects the
# configuration would not start, and the other hosts would fence this host. In that case, the old agent keeps running.
[ -d /run/systemd/system ] || exit 0
systemctl daemon-reload || exit 1
# On Debian, an administrator can forbid packages to restart services.
restart=$(command -v deb-systemd-invoke || echo systemctl)
# The page may also run on a machine without an agent.
! systemctl --quiet is-active palisade-web.service || "$restart" try-restart palisade-web.service >/dev/null
systemctl --quiet is-active palisade.service || exit 0
# Exit status 3: the configuration is valid, and this host lacks something for a workload.
if /usr/bin/palisade check config >/dev/null 2>&1 || [ $? = 3 ]; then
    "$restart" try-restart palisade.service >/dev/null
    # A job that is under way goes on.
    "$restart" try-restart palisade-jobs.service >/dev/null
    # Keepers outlive the agent. The command names those that it has to leave alone.
    /usr/bin/palisade copy restart-keepers || true
else
    echo "palisade: the agent still runs the previous version, because the new one rejects the configuration. See 'palisade check config', then run 'systemctl restart palisade'" >&2
fi
