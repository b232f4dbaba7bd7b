# Sets up a password-protected MQTT broker on the machine of the witness (the cluster's tie-breaker).
# The script can safely be run again after a failure. FILE is the path of the password file.
#   stock FILE      prints `yes` if the witness uses a broker on this machine that has not been set up
#   set-up FILE     installs mosquitto, and writes a new password to FILE unless it already has one
set -eu
config=/etc/palisade-witness/witness.toml
login="username = \"palisade\"
password = { file = \"$2\" }"

if [ "$1" = stock ]; then
    grep -q '^broker = "mqtt://127.0.0.1:1883"' $config && command -v apt-get >/dev/null || exit 0
    ! grep -E '^ *(username|password) *=' $config | grep -qvxF "$login" || exit 0
    # Do not add a password if another program is connected to port 1883 (0x075B), as it would be locked out.
    ! grep -hsE ':075B 01 ' /proc/net/tcp /proc/net/tcp6 | awk '{ print $8 }' | grep -qvx "$(id -u palisade-witness)" || exit 0
    if [ -e /etc/mosquitto/mosquitto.conf ]; then
        # Debian's default file has only these settings. Any other one means that the broker was customised.
        ! grep -qsvE '^\s*(#|$|pid_file|persistence|log_|include_dir /etc/mosquitto/conf.d$)' \
            /etc/mosquitto/mosquitto.conf /etc/mosquitto/conf.d/*.conf || exit 0
    else
        # Do not install mosquitto if another broker is listening on port 1883.
        ! grep -qsE ':075B 0+:0000 0A' /proc/net/tcp /proc/net/tcp6 || exit 0
    fi
    echo yes
    exit
fi

if ! command -v mosquitto_passwd >/dev/null; then
    # A failed update is ignored. If a needed package list is missing, the installation reports the error.
    apt-get -qq update || true
    DEBIAN_FRONTEND=noninteractive apt-get -qq -o DPkg::Lock::Timeout=120 install mosquitto
fi
[ -s "$2" ] || head -c 24 /dev/urandom | base64 | install -o palisade-witness -m 600 /dev/stdin "$2"
sed 's/^/palisade:/' "$2" | install --backup=numbered -m 600 /dev/stdin /etc/mosquitto/palisade.passwd
mosquitto_passwd -U /etc/mosquitto/palisade.passwd
chown mosquitto: /etc/mosquitto/palisade.passwd
grep -q '^username' $config || echo "$login" | sed -i '/^broker = /r /dev/stdin' $config
printf 'listener 1883\npassword_file /etc/mosquitto/palisade.passwd\n' |
    install --backup=numbered -m 644 /dev/stdin /etc/mosquitto/conf.d/palisade.conf
systemctl enable --quiet mosquitto
systemctl restart mosquitto
systemctl try-restart palisade-witness
