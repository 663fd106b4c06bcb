package agenttest

import (
	"context"
	"errors"
	"io"

	"vmctl/node/upgrade"
	"vmctl/node/upgrade/installer"
)

// PackageManager stands in for apt and systemd. Its sources have every version, and it takes no uploads. An installation or a
// reboot happens at the test's next call of Site.InstallAndReboot.
type PackageManager struct {
	process *process
}

// packageRun is what systemd remembers until the host's next boot.
type packageRun struct {
	task        installer.Task
	state       upgrade.Run
	isRebootDue bool
}

// change calls update under the site's lock, unless the agent is dead.
func (m PackageManager) change(update func(*packageRun)) error {
	m.process.site.mu.Lock()
	defer m.process.site.mu.Unlock()
	if m.process.isDead {
		return errDead
	}
	update(&m.process.machine.packages)
	return nil
}

func (m PackageManager) Start(_ context.Context, task installer.Task) error {
	return m.change(func(run *packageRun) {
		run.task = task
		run.state = upgrade.Run{IsRunning: task.Installs, HasEnded: !task.Installs}
	})
}

func (m PackageManager) Poll(_ context.Context, taskID string) (state upgrade.Run, err error) {
	err = m.change(func(run *packageRun) {
		if run.task.ID == taskID || run.state.IsRunning {
			state = run.state
		}
	})
	return state, err
}

func (m PackageManager) Reboot(context.Context) error {
	return m.change(func(run *packageRun) { run.isRebootDue = true })
}

func (PackageManager) Check(context.Context) error { return nil }

func (PackageManager) Tidy(context.Context) error { return nil }

func (PackageManager) Receive(context.Context, io.Reader) (sum string, _ error) {
	return "", errors.ErrUnsupported
}

func (PackageManager) Uploaded(context.Context, string) (path, version string, _ error) {
	return "", "", errors.ErrUnsupported
}

// InstallAndReboot carries out what the living agents have asked of their package managers.
func (s *Site) InstallAndReboot() {
	s.T.Helper()
	for _, n := range s.Agents {
		var asked packageRun
		_ = PackageManager{process: n.machine.process}.change(func(run *packageRun) { asked = *run })

		switch {
		case asked.state.IsRunning:
			n.install(asked.task)
		case asked.isRebootDue:
			s.Note("reboot %s", n.Node)
			n.restartInOrder(true)
		}
	}
}

func (n *Agent) install(task installer.Task) {
	n.T.Helper()
	if task.Version != "" && n.InstallFailure == "" {
		n.Site.Note("install %s on %s", task.Version, n.Node)
		n.Config.Version = task.Version
		n.restartInOrder(false)
	}

	n.Site.mu.Lock()
	defer n.Site.mu.Unlock()
	n.machine.packages.state = upgrade.Run{HasEnded: true, Failure: n.InstallFailure}
}

// restartInOrder lets the agent stop by itself, and starts the next one. After a fault meanwhile, that is left to the test.
func (n *Agent) restartInOrder(reboots bool) {
	n.T.Helper()
	former := n.machine.process
	former.cancel()
	<-former.done
	if former.hasDied() {
		return
	}

	if reboots {
		n.Site.Inject(PowerCut, n.Node)
	}
	err := n.machine.start(n.run)
	if !n.machine.process.hasDied() {
		n.Must(err)
	}
}
