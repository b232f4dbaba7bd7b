# PostgreSQL's archive_command. The arguments are the `machine` of this host, and a file of the log.
# A file counts as archived when one repository has it. A repository that has failed is left out until the job archive-NAME has reached it
# again. That job sends what the repository has missed.
machine=$1 file=$2

# With the number of a repository: sends the file there, if the stanza belongs to this cluster.
if [ $# = 3 ]; then
    set -- env -i PATH=/usr/local/bin:/usr/bin:/bin pgbackrest --config="$config-$3.conf" --stanza="$stanza"
    case $("$@" repo-get --raw "$owner_file") in
    *"$cluster"*"\"$machine\""*) exec "$@" archive-push "$PWD/$file" ;;
    esac
    echo "palisade: a repository is away, or does not belong to this cluster. Run \`palisade backup list\`" >&2
    exit 1
fi

# If all repositories are away for long, a part of the log is given up, and not the database.
set -- pg_wal/????????????????????????
waiting=$(find pg_wal/archive_status/ -name '*.ready' | wc -l)
if [ $((waiting * $(stat -c %s "$1" || echo 0))) -gt "$waiting_max_bytes" ]; then
    echo "palisade: $file is not archived, because the waiting log fills a quarter of the disk" >&2
    exit 0
fi

# The shell waits only for `timeout`, which ends also if a mount hangs.
send() { timeout --signal=KILL "$2" sh "$0" "$machine" "$file" "$1"; }
status=1
for number in $numbers; do
    if [ -e "$away$number" ]; then continue; fi
    if send "$number" "$quick_s"; then status=0; else true >"$away$number"; fi
done
for number in $numbers; do
    if [ $status != 0 ] && send "$number" "$patient_s"; then status=0; fi
done
exit $status
