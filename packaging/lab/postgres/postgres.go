package postgres

import (
	"bufio"
	"context"
	_ "embed"
	"errors"
	"fmt"
	"io"
	"os"
	"os/exec"
	"path/filepath"
	"strings"

	"vmctl/packaging/lab"
	"vmctl/packaging/testguest"
)

// The Debian release and the packages installed on the guest's disk.
const suite, packages = "bookworm", "postgresql,postgresql-15,busybox-static"

// Server describes the guest.
type Server struct {
	Scale     int      // pgbench's scale factor; each unit is 100,000 accounts in 15 MiB
	DiskMiB   int      // size of the disk, of which Debian takes about 250
	Checksums bool     // whether pages have checksums
	Settings  []string // of the server, as NAME=VALUE
}

// fillDatabase is a script that creates pgbench's tables on this host. That takes seconds, whereas
// an emulated guest would need an hour. The server listens on no TCP port meanwhile.
const fillDatabase = `mkdir -p -m 777 /run/postgresql /dev/shm
as() { setpriv --reuid=postgres --regid=postgres --clear-groups "$@"; }
bin=/usr/lib/postgresql/15/bin
if %t; then as $bin/pg_checksums --enable --no-sync -D /var/lib/postgresql/15/main; fi
echo "local all all trust" >>/etc/postgresql/15/main/pg_hba.conf
as $bin/pg_ctl -D /etc/postgresql/15/main \
  -o "-c listen_addresses= -c ssl=off -c fsync=off -c max_wal_size=128MB -c dynamic_shared_memory_type=mmap" -l /tmp/log -w start
trap 'as $bin/pg_ctl -D /var/lib/postgresql/15/main -w stop' EXIT
as $bin/pgbench --initialize --quiet --scale=%d postgres
as $bin/psql -c "create extension pg_prewarm; create extension amcheck" postgres`

//go:embed workload.sh
var workload string

// BootFiles returns a variant of the test guest that runs a PostgreSQL server from its disk. The
// disk image is built once and cached in the repository at root. The initramfs is written to dir.
func (s Server) BootFiles(ctx context.Context, root, dir string, files lab.GuestBootFiles) (lab.GuestBootFiles, error) {
	script := filepath.Join(dir, "workload")
	options := ""
	for _, setting := range s.Settings {
		options += " -c " + setting
	}
	if err := os.WriteFile(script, []byte(strings.Replace(workload, " SETTINGS", options, 1)), 0o755); err != nil {
		return files, err
	}
	initrd := filepath.Join(dir, "initrd")
	if err := (testguest.Image{Initrd: files.Initrd}).WriteExtendedInitrd(initrd, map[string]string{"bin/workload": script}); err != nil {
		return files, err
	}
	disk := filepath.Join(root, ".cache", "postgres", fmt.Sprintf("scale%d-%dM-checksums-%t.raw", s.Scale, s.DiskMiB, s.Checksums))
	if _, err := os.Stat(disk); err != nil {
		if err := s.buildDisk(ctx, disk); err != nil {
			return files, fmt.Errorf("build the server's disk image: %w", err)
		}
	}
	files.Initrd, files.Disk = initrd, disk
	return files, nil
}

func (s Server) buildDisk(ctx context.Context, disk string) error {
	tree, partial := disk+".tree", disk+".half"
	if err := errors.Join(os.MkdirAll(filepath.Dir(disk), 0o755), os.RemoveAll(tree), os.RemoveAll(partial)); err != nil {
		return err
	}
	excluded := "--dpkgopt=path-exclude=/usr/share/"
	steps := [][]string{
		{"mmdebstrap", "--quiet", "--variant=minbase", "--aptopt=APT::Install-Recommends false", excluded + "man/*", excluded + "doc/*", excluded + "locale/*",
			"--include=" + packages, suite, tree},
		// Remove what is large and unused, above all the JIT compiler.
		{"sh", "-c", `rm -rf "$1"/usr/lib/postgresql/15/lib/bitcode "$1"/usr/share/i18n "$1"/usr/share/perl
rm -f "$1"/usr/lib/x86_64-linux-gnu/libLLVM* "$1"/usr/lib/x86_64-linux-gnu/libz3* "$1"/var/cache/apt/*.bin "$1"/var/lib/apt/lists/*_*
echo "host all all all trust" >"$1"/etc/postgresql/15/main/pg_hba.conf`, "sh", tree},
		{"chroot", tree, "sh", "-ec", fmt.Sprintf(fillDatabase, s.Checksums, s.Scale)},
		{"truncate", "-s", fmt.Sprint(s.DiskMiB, "M"), partial},
		{"mkfs.ext4", "-q", "-F", "-b", "4096", "-m", "0", "-E", "lazy_itable_init=0,lazy_journal_init=0", "-d", tree, partial},
		{"rm", "-rf", tree},
	}
	for _, step := range steps {
		if out, err := exec.CommandContext(ctx, step[0], step[1:]...).CombinedOutput(); err != nil {
			return fmt.Errorf("%s: %w: %s", strings.Join(step[:1], " "), err, out)
		}
	}
	return os.Rename(partial, disk)
}

// ConnInfo is the libpq connection string for reaching the database from the switch's namespace.
const ConnInfo = "host=" + lab.GuestAddr + " user=postgres dbname=postgres connect_timeout=30"

// Keepalives are the libpq options that keep a client from waiting forever after its server crashes.
const Keepalives = " keepalives_idle=2 keepalives_interval=1 keepalives_count=3"

// Command runs one of PostgreSQL's client programs in the switch's namespace. Debian does not link
// all of them into the PATH.
func Command(ctx context.Context, l *lab.Lab, program string, args ...string) *exec.Cmd {
	if installed, _ := filepath.Glob("/usr/lib/postgresql/*/bin/" + program); len(installed) > 0 {
		program = installed[len(installed)-1]
	}
	return exec.CommandContext(ctx, "ip", append([]string{"netns", "exec", l.SwitchNetNamespace(), program}, args...)...)
}

func psql(ctx context.Context, l *lab.Lab, connInfo string, args ...string) *exec.Cmd {
	return Command(ctx, l, "psql", append([]string{"-X", "-q", "-A", "-t", "-v", "ON_ERROR_STOP=1", "-d", connInfo}, args...)...)
}

// Query runs SQL on a new connection and returns psql's output.
func Query(ctx context.Context, l *lab.Lab, text string) (string, error) {
	out, err := psql(ctx, l, ConnInfo, "-c", text).CombinedOutput()
	if err != nil {
		err = fmt.Errorf("%s: %w: %s", text, err, out)
	}
	return string(out), err
}

// Session is one connection to the server. It ends at the first error.
type Session struct {
	psql    *exec.Cmd
	input   io.WriteCloser
	answers *bufio.Reader
}

// Connect starts a session. If the server does not answer, the first Exec fails.
func Connect(ctx context.Context, l *lab.Lab, connInfo string) (*Session, error) {
	cmd := psql(ctx, l, connInfo)
	input, err := cmd.StdinPipe()
	if err != nil {
		return nil, err
	}
	output, err := cmd.StdoutPipe()
	if err != nil {
		return nil, err
	}
	return &Session{cmd, input, bufio.NewReader(output)}, cmd.Start()
}

// Exec runs statements that return no rows, and waits until the server has acknowledged all of them.
func (s *Session) Exec(statements string) error {
	if _, err := fmt.Fprintf(s.input, "%s;\n\\echo done\n", statements); err != nil {
		return fmt.Errorf("the connection was closed: %w", err)
	}
	switch line, err := s.answers.ReadString('\n'); {
	case err != nil:
		return fmt.Errorf("the connection was closed: %w", err)
	case line != "done\n":
		return fmt.Errorf("unexpected psql output %q after %q", line, statements)
	}
	return nil
}

// Close ends the session.
func (s *Session) Close() error { return errors.Join(s.input.Close(), s.psql.Wait()) }
