# The command of the shell recipe: see test_http_programs.py.  It is hard to stop: a child does the work, and both ignore SIGTERM.
trap '' TERM
(
  while echo "$COORD_FENCING_TOKEN"; do
    [ -e fail ] && echo 'the work has failed' >&2 && exit 9
    sleep 0.1
    [ -e done ] && exit 0
  done
)
exit
