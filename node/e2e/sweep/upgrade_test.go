package sweep

import (
	"context"
	"errors"
	"fmt"
	"os"
	"os/signal"
	"path/filepath"
	"slices"
	"strings"
	"syscall"
	_ "unsafe" // for go:linkname

	"vmctl/node/api"
)

// The sweep's hosts have no systemd and no packages, so scripts stand in for them; node/e2e/container has the real ones. An
// installation writes the new version into a file, and has the agent replace itself.
var packageTools = map[string]string{
	"dpkg-query": `echo 0`,
	"systemctl":  `[ "$1" != show ] || cat "$unit" 2>/dev/null || echo SubState=dead`,
	"systemd-run": `printf 'SubState=exited\nDescription=%s\n' "${3#*=}" >"$unit"
		[ "${@: -5:1}" = download ] || { echo "${@: -4:1}" >"$host.version"; kill -USR1 $PPID; sleep 5; }`,
}

//go:linkname programVersion vmctl/node/version.override
var programVersion string

// actAsInstalledAgent gives an agent the version that its host has installed, and restarts it at SIGUSR1.
func actAsInstalledAgent() {
	installed, _ := os.ReadFile(filepath.Dir(os.Args[slices.Index(os.Args, "--state-dir")+1]) + ".version")
	if programVersion = strings.TrimSpace(string(installed)); programVersion == "" {
		programVersion = "1.0.0"
	}
	restart := make(chan os.Signal, 1)
	signal.Notify(restart, syscall.SIGUSR1)
	go func() { <-restart; _ = syscall.Exec(os.Args[0], os.Args, os.Environ()) }()
}

// stagePackages leaves the next version in c.version.
func stagePackages(ctx context.Context, c *call) error {
	status, err := c.client.Status(ctx)
	for _, h := range c.Nodes() {
		for name, script := range packageTools {
			err = errors.Join(err, h.InstallScript(name, fmt.Sprintf("host=%s unit=%[1]s/r/unit\n%s", h.Dir(), script)))
		}
	}
	var patch int
	err = errors.Join(err, errorOf(fmt.Sscanf(status.Node.Version, "1.0.%d", &patch)))
	c.version = fmt.Sprint("1.0.", patch+1)
	return err
}

func upgradeSite(ctx context.Context, c *call) error {
	return errorOf(c.client.StartUpgrade(ctx, api.UpgradeOptions{To: c.version, SoakSeconds: 1}, nil))
}

func upgradesAllHosts(c *call) facts {
	changes := facts{}
	for _, h := range c.Nodes() {
		changes[h.Name+"/version"] = c.version
	}
	return changes
}

// resumeUpgrade does the one thing that a plan leaves to a person on purpose. One resume must be enough.
func resumeUpgrade(ctx context.Context, c *call) error {
	isResumed := false
	return c.await(ctx, func() error {
		plan, err := c.client.Upgrade(ctx)
		if err == nil && plan.State == api.UpgradeHalted && !isResumed {
			c.note("halted: %s", plan.Reason)
			isResumed = errorOf(c.client.ResumeUpgrade(ctx)) == nil
		}
		if err != nil || plan.State != api.UpgradeFinished && plan.State != api.UpgradeNone {
			return errors.Join(err, fmt.Errorf("the plan has not ended: %+v", plan))
		}
		cluster, err := c.client.Cluster(ctx)
		if err == nil && cluster.LeaseSeconds != lease.Seconds() {
			err = fmt.Errorf("the plan has left a lease of %g s", cluster.LeaseSeconds)
		}
		return err
	})
}
