package tether

import (
	"bufio"
	"io"
	"os"
	"os/exec"
	"testing"
	"time"

	"vmctl/store/needtest"
)

// family is a child that has lost its parent-death signal, and a grandchild. Both hold standard output open.
const family = `exec setpriv --pdeathsig clear sh -c 'sleep 300 & echo started; wait'`

func TestMain(m *testing.M) {
	if len(os.Args) == 2 && os.Args[1] == "parent" {
		os.Exit(runParent())
	}
	os.Exit(m.Run())
}

func runParent() int {
	child := exec.Command("sh", "-c", family)
	child.Stdout = os.Stdout
	_, err := Start(child)
	if err != nil {
		return 1
	}

	_, _ = os.Stdout.WriteString("tethered\n")
	_ = child.Wait()
	return 0
}

func must(t *testing.T, err error) {
	t.Helper()
	if err != nil {
		t.Fatal(err)
	}
}

// expectEnd starts cmd, awaits some lines of output and calls end. No process may then hold that output open.
func expectEnd(t *testing.T, cmd *exec.Cmd, start func() error, lines int, end func()) {
	t.Helper()
	needtest.Programs(t, "setpriv")
	output, input, err := os.Pipe()
	must(t, err)
	defer output.Close()

	cmd.Stdout = input
	must(t, start())
	must(t, input.Close())
	must(t, output.SetReadDeadline(time.Now().Add(time.Minute)))
	reader := bufio.NewReader(output)
	for range lines {
		_, err = reader.ReadString('\n')
		must(t, err)
	}

	end()
	_, err = io.ReadAll(reader)
	if err != nil {
		t.Fatalf("a process of the group still runs: %v", err)
	}
	_ = cmd.Wait() // it was killed
}

func TestGroupDiesWithTheParent(t *testing.T) {
	parent := exec.Command(os.Args[0], "parent")
	expectEnd(t, parent, parent.Start, 2, func() { must(t, parent.Process.Kill()) })
}

func TestKillOutlastsTheLeader(t *testing.T) {
	var group *Tether
	child := exec.Command("sh", "-c", family)
	start := func() (err error) {
		group, err = Start(child)
		return err
	}
	expectEnd(t, child, start, 1, func() {
		must(t, child.Process.Kill())
		_ = child.Wait() // it was killed
		group.Kill()
	})
}
