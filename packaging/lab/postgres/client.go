package postgres

import (
	"bufio"
	"context"
	"errors"
	"fmt"
	"io"
	"os/exec"
	"path/filepath"

	"vmctl/packaging/lab"
)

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
