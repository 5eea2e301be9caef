# Runs the image's programs in it, and prints the modules that Python had to compile.
# shellcheck shell=sh
cd /var/lib/falconq
cat > work.py <<'END'
from falconq_cluster.client import Handlers, Job, Queue
handlers = Handlers()
@handlers.on(Queue("apps", int, int))
def double(job: Job[int]) -> int:
    return 2 * job.message
END
export PYTHONVERBOSE=1 FALCONQ_URL=http://127.0.0.1:8080
falconq serve --http-address 127.0.0.1:8080 > serve.log 2>&1 &
node=$!
until falconq ready > /dev/null 2>> commands.log; do
  kill -0 "$node" || { grep -v "^#\|^import " serve.log; exit 1; }
  sleep 1
done
falconq worker work:handlers --health-address 127.0.0.1:8000 > /dev/null 2> worker.log &
{
  falconq publish apps 1 --wait --timeout 2m
  falconq may-stop || true
  falconq cluster status
  falconq topic list
  falconq cluster backup one.backup
  falconq backup check one.backup
  falconq node restore one.backup --data-dir restored
  falconq --help
  python /opt/falconq/healthcheck.py
  PYTHONPATH=/opt/judge python -m chaos watch --help
} > /dev/null 2>> commands.log
grep -q "^# code object from '.*\.pyc'" serve.log
grep -ho "^# code object from /\(usr\|opt\)/.*\.py$" ./*.log | sort -u
