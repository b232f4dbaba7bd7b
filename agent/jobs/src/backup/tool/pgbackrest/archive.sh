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
    echo "palisade: a repository is unreachable, or does not belong to this cluster. Run \`palisade backup list\`" >&2
    exit 1
fi

# If all repositories are away, a part of the log is given up, and not the database.
is_behind() {
    set -- pg_wal/????????????????????????
    count=$(find pg_wal/archive_status/ -name '*.ready' | wc -l)
    waiting=$((count * $(stat -c %s "$1" || echo 0)))
    free=$(($(stat -f -c '%a * %S' pg_wal/)))
    [ $waiting -gt "$waiting_max_bytes" ] || [ $waiting -gt $free ]
}
# PostgreSQL removes a file only at its next checkpoint, and needs room until then. A few waiting files make no difference.
is_full() { is_behind || { [ "$count" -gt 4 ] && [ $free -lt "$reserve_bytes" ]; }; }
give_up() {
    echo "palisade: $file was not archived, because the pending WAL would fill the disk" >&2
    exit 0
}
# A repository that is only too slow fills the disk as well.
! is_behind || give_up

# The shell waits only for `timeout`, which ends also if a mount hangs.
status=1
for number in $numbers; do
    if [ -e "$away$number" ]; then continue; fi
    if timeout --signal=KILL "$quick_s" sh "$0" "$machine" "$file" "$number"; then status=0; else true >"$away$number"; fi
done
[ $status = 0 ] || ! is_full || give_up
for number in $numbers; do
    [ $status != 0 ] || break
    timeout --signal=KILL "$patient_s" sh "$0" "$machine" "$file" "$number" &
    sender=$!
    # The disk may fill meanwhile. PostgreSQL then calls this script again.
    (while sleep 1 && kill -0 $sender; do ! is_full || kill -KILL -$sender; done) >/dev/null 2>&1 &
    ! wait $sender || status=0
done
exit $status
