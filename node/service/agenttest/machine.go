package agenttest

import (
	"bytes"
	"context"
	"errors"
	"fmt"
	"io/fs"
	"log/slog"
	"os"
	"path/filepath"
	"strings"
	"testing/synctest"
	"time"

	"vmctl/vm/boottime"
	"vmctl/vm/vmtest"
)

// machine is the host of an agent or of the witness. The site's lock guards its variable fields.
type machine struct {
	site *Site
	name string
	dir  string
	qemu *vmtest.Host

	hasPower bool
	boots    int
	boot     boottime.Boot
	process  *process // the latest one, or nil
	packages packageRun
}

// process is one run of an agent or of the witness.
//
// Nothing can end a goroutine at once. When a process dies, it therefore loses its network, its QEMUs, its database and its
// directory, and is then told to stop. What it does until it returns has no effect.
type process struct {
	site    *Site
	machine *machine
	qemu    *vmtest.Agent
	log     *slog.Logger
	cancel  context.CancelFunc
	done    chan struct{}

	isDead     bool
	isPowerCut bool
	isBuried   bool                 // only the test's goroutine uses it
	files      map[string]fileState // at its death
}

var errDead = errors.New("the process is dead")

// uptimeAtStart is how long a host takes from its power-on to the start of its agent, by its own clock.
const uptimeAtStart = 20 * time.Second

func (m *machine) stateDir() string { return filepath.Join(m.dir, "state") }

// These directories are empty after a boot.
func (m *machine) runtimeDir() string { return filepath.Join(m.dir, "run") }

func (m *machine) ramDir() string { return filepath.Join(m.dir, "ram") }

// deadDir is where the directory is while a dead process still has goroutines.
func (m *machine) deadDir() string { return m.dir + ".dead" }

// start boots the machine if it is off, and calls run in a new process. It returns once run has called ready.
func (m *machine) start(run func(ctx context.Context, p *process, ready func()) error) error {
	err := m.buryProcess()
	if err != nil {
		return err
	}

	ctx, cancel := context.WithCancel(context.Background())
	p := m.newProcess(cancel)
	isReady := make(chan struct{})
	var runErr error
	go func() {
		defer close(p.done)
		runErr = run(ctx, p, func() { close(isReady) })
		p.log.Info("the process has returned", "error", runErr)
	}()

	select {
	case <-isReady:
		return nil
	case <-p.done:
		return fmt.Errorf("%s has not started: %w", m.name, runErr)
	}
}

func (m *machine) newProcess(cancel context.CancelFunc) *process {
	m.site.mu.Lock()
	defer m.site.mu.Unlock()
	if !m.hasPower {
		m.hasPower = true
		m.boots++
		m.packages = packageRun{}
		m.boot = boottime.Simulate(fmt.Sprint(m.name, "-boot-", m.boots), uptimeAtStart)
		m.site.network.onRepair()
	}

	p := &process{site: m.site, machine: m, qemu: m.qemu.NewAgent(m.boot), cancel: cancel, done: make(chan struct{})}
	p.log = slog.New(slog.NewTextHandler(processLog{p}, nil))
	m.process = p
	return p
}

// kill ends the machine's process at this instant. The caller must hold the site's lock.
func (m *machine) kill(isPowerCut bool) {
	p := m.process
	if p == nil {
		return
	}

	p.qemu.Die(isPowerCut, func() {
		if !p.isDead {
			p.files = m.setDirAside()
		}
	})
	p.isDead = true
	p.isPowerCut = p.isPowerCut || isPowerCut
	m.hasPower = m.hasPower && !isPowerCut
	m.site.network.closeAll(p)
	p.cancel()
}

type fileState struct {
	content  []byte
	modified time.Time
}

// maxKeptFile is the size up to which a dead process's writes to its open files are undone.
const maxKeptFile = 4 << 20

// setDirAside takes the machine's files away from the paths that the process knows, and notes what they hold. A copy would not
// do, because the agent recognizes its database and its disks by their inodes.
func (m *machine) setDirAside() map[string]fileState {
	err := os.Rename(m.dir, m.deadDir())
	if err != nil {
		m.site.T.Error(err)
	}

	files := map[string]fileState{}
	_ = filepath.WalkDir(m.deadDir(), func(path string, entry fs.DirEntry, err error) error {
		if err != nil || !entry.Type().IsRegular() || strings.HasSuffix(path, ".db") { // a dead process commits nothing
			return nil
		}
		info, err := entry.Info()
		if err != nil || info.Size() > maxKeptFile {
			return nil
		}
		content, err := os.ReadFile(path)
		if err == nil { // an operation that was under way may have removed it
			files[path] = fileState{content, info.ModTime()}
		}
		return nil
	})
	return files
}

// buryProcess ends the latest process if it has not died, waits for it, and restores the files that it had at its death.
func (m *machine) buryProcess() error {
	m.site.mu.Lock()
	p := m.process
	m.kill(false)
	m.site.mu.Unlock()
	if p == nil || p.isBuried {
		return nil
	}
	<-p.done
	if m.site.afterlife > 0 { // only in a bubble
		synctest.Wait() // for the handlers of its requests
	}
	p.isBuried = true

	var errs []error
	for path, file := range p.files {
		content, err := os.ReadFile(path)
		if err == nil && !bytes.Equal(content, file.content) {
			errs = append(errs, os.WriteFile(path, file.content, 0), os.Chtimes(path, file.modified, file.modified))
		}
	}

	errs = append(errs, os.RemoveAll(m.dir), os.Rename(m.deadDir(), m.dir))
	if p.isPowerCut {
		errs = append(errs, os.RemoveAll(m.runtimeDir()), os.RemoveAll(m.ramDir()))
	}
	return errors.Join(errs...)
}

func (p *process) hasDied() bool {
	p.site.mu.Lock()
	defer p.site.mu.Unlock()
	return p.isDead
}

// processLog adds the lines of a living process to the site's log.
type processLog struct{ *process }

func (l processLog) Write(line []byte) (int, error) {
	l.site.mu.Lock()
	defer l.site.mu.Unlock()
	if !l.isDead {
		l.site.log = fmt.Appendf(l.site.log, "%s: %s", l.machine.name, bytes.TrimPrefix(line, []byte("time=2000-01-01T")))
	}
	return len(line), nil
}
