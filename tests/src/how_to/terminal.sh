# terminal COMMAND: runs it in /srv on a terminal, answers its questions, and prints what the terminal has received. For bash.
set -euo pipefail
cd /srv
keys=$(mktemp -u)
mkfifo "$keys"
exec 3<>"$keys"
rm "$keys"
export SHELL=/bin/bash TERM=dumb NO_COLOR=1 PAGER=cat LC_ALL=C.UTF-8
line=
script -qec "stty cols 130 rows 60; $1" /dev/null <&3 3<&- | while IFS= read -r -N 1 letter; do
    printf %s "$letter"
    line+=$letter
    # A terminal drops a password that is typed before its echo is off.
    case $line in
    *$'\n') line= ;;
    *'Type yes'*': ') echo yes >&3 ;;
    'Password of admin at the BMC of '*': ') host=${line#*BMC of } && sleep 0.5 && cat "/srv/bmc-${host%% *}.pass" >&3 ;;
    Password*': ' | *'nter password'*': ') sleep 0.5 && echo secret >&3 ;;
    esac
done
