package cli

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"net"
	"net/netip"
	"os"
	"slices"
	"strings"
	"text/tabwriter"
	"time"

	"github.com/urfave/cli/v2"

	"vmctl/node"
	"vmctl/node/api"
	"vmctl/node/doctor"
	"vmctl/node/fence"
	"vmctl/node/service/status"
)

const (
	defaultConfig        = "/etc/vmctl/vmctl.yaml"
	configurationSubject = "configuration"
)

// checkConfigFile validates a config file as the vmctl agent does at startup. It also checks that
// the configured fence agent is installed and that other nodes can reach the listen address.
func checkConfigFile(file string) doctor.Finding {
	var listenAddrs []string
	var missing, shortRetention string
	err := node.CheckConfigFile(file, func(config *node.Config) {
		listenAddrs = config.Listen.Addrs()
		shortRetention = config.RetentionWarning()
		if config.Fence != nil && errors.Is(config.Fence.CheckAgentInstalled(), fence.ErrAgentMissing) {
			missing = config.Fence.Agent
		}
		config.StateDir, config.RuntimeDir = cmp.Or(config.StateDir, defaultStateDir), cmp.Or(config.RuntimeDir, defaultRuntimeDir)
	})
	if err != nil {
		return doctor.Finding{Grade: doctor.GradeFailure, Subject: configurationSubject, Found: strings.ReplaceAll(api.AsError(err).Message, "\n ", ";"),
			Advice: "fix the file; until then the agent starts with its last working settings, if it has any"}
	}
	if shortRetention != "" {
		return doctor.Finding{Grade: doctor.GradeWarning, Subject: configurationSubject, Found: shortRetention,
			Advice: "a number without a unit means seconds; for days, write a time such as 30d"}
	}
	if missing != "" {
		return doctor.Finding{Grade: doctor.GradeWarning, Subject: configurationSubject, Found: "fence: the agent " + missing + " is not installed",
			Advice: "without it this node cannot fence the other node; install the package fence-agents"}
	}
	addrs, err := net.InterfaceAddrs()
	for _, listen := range listenAddrs {
		resolved, problem := resolveListenAddr(listen)
		if problem = cmp.Or(problem, listenAddrProblem(resolved, addrs)); problem != "" && err == nil {
			return doctor.Finding{Grade: doctor.GradeWarning, Subject: configurationSubject, Found: problem,
				Advice: "set `listen` to the address at which the other nodes reach this host, and run `systemctl restart vmctl`; " +
					"no change is needed if the address is assigned later"}
		}
	}
	return doctor.Finding{Grade: doctor.GradeOK, Subject: configurationSubject, Found: file + " has no errors"}
}

// resolveTimeout limits the lookup of a host name.
const resolveTimeout = 3 * time.Second

// resolveListenAddr resolves the host name in a listen address, as the agent does when it listens.
// If the lookup fails, problem describes the failure. Doctor checks the result because many hosts
// resolve their own name to a loopback address, which other nodes cannot reach.
func resolveListenAddr(listen string) (resolved, problem string) {
	host, port, _ := net.SplitHostPort(listen)
	if _, err := netip.ParseAddr(host); err == nil || host == "" {
		return listen, ""
	}
	ctx, cancel := context.WithTimeout(context.Background(), resolveTimeout)
	defer cancel()
	found, err := net.DefaultResolver.LookupHost(ctx, host)
	if err != nil {
		return "", fmt.Sprintf("listen: cannot resolve %s on this host: %v", host, err)
	}
	return net.JoinHostPort(found[0], port), ""
}

// listenAddrProblem explains why other nodes cannot reach a valid listen address: the address is
// loopback, or is not one of this host's addrs. It returns "" if the address is reachable or cannot
// be judged.
func listenAddrProblem(listen string, addrs []net.Addr) string {
	host, _, _ := net.SplitHostPort(listen)
	ip, err := netip.ParseAddr(host)
	if err != nil || ip.IsUnspecified() {
		return ""
	}
	var hostAddrs []string
	for _, addr := range addrs {
		prefix, err := netip.ParsePrefix(addr.String())
		if err != nil || prefix.Addr().IsLoopback() || prefix.Addr().IsLinkLocalUnicast() {
			continue
		}
		hostAddrs = append(hostAddrs, prefix.Addr().String())
	}
	switch {
	case ip.IsLoopback():
		return fmt.Sprintf("listen: only this host itself reaches %s; its addresses are: %s", ip, strings.Join(hostAddrs, ", "))
	case ip.IsLinkLocalUnicast() || slices.Contains(hostAddrs, ip.Unmap().String()):
		return ""
	}
	return fmt.Sprintf("listen: this host does not have the address %s; its addresses are: %s", ip, strings.Join(hostAddrs, ", "))
}

// agentQueryTimeout limits each query that doctor sends to the agent.
const agentQueryTimeout = 2 * time.Second

// checkCluster checks the host's place in its cluster. It returns no findings if the agent does not respond.
func checkCluster(c *cli.Context) []doctor.Finding {
	ctx, cancel := context.WithTimeout(c.Context, agentQueryTimeout)
	defer cancel()
	site, err := agentClient(c).Status(ctx)
	if err != nil {
		return nil
	}
	return status.ClusterFindings(site)
}

// checkStorage checks the sectors and mounts of the local agent's pools, one of which is its state directory.
func checkStorage(c *cli.Context) []doctor.Finding {
	ctx, cancel := context.WithTimeout(c.Context, agentQueryTimeout)
	defer cancel()
	site, err := agentClient(c).Status(ctx)
	if err != nil {
		return nil
	}
	locations := map[string]string{}
	for _, p := range site.Node.Pools {
		locations[p.Name] = p.Location
	}
	sectors := status.SectorFindings(c.Context, site.Node.Pools, site.Node.DisksOutsidePools)
	return slices.Concat(sectors, doctor.CheckStopOrder(c.Context, locations))
}

func doctorCommand() *cli.Command {
	return &cli.Command{
		Name: "doctor", Usage: "check whether this host can run guests, and suggest fixes",
		Description: "The check does not need the agent and changes nothing. The exit code is 0 if guests can run\n" +
			"here, possibly with warnings, and 1 if they cannot or the agent's config file has an error.",
		Flags: []cli.Flag{
			&cli.StringFlag{Name: "config", Usage: "check only this config `FILE`, not the host; default: check the host and " + defaultConfig},
		},
		Action: func(c *cli.Context) error {
			if _, err := exactArgs(c); err != nil {
				return err
			}
			var findings []doctor.Finding
			if c.IsSet("config") {
				findings = append(findings, checkConfigFile(c.String("config")))
			} else if isElsewhere(c) {
				reported, err := agentClient(c).ExamineHost(c.Context)
				if err != nil {
					return err
				}
				for _, f := range reported {
					findings = append(findings, doctor.Finding{Grade: doctor.Grade(f.Grade), Subject: f.Subject, Found: f.Found, Advice: f.Advice})
				}
				findings = slices.Concat(findings, checkCluster(c))
			} else {
				findings = slices.Concat(examineHost(c), checkStorage(c), checkEncryption(c))
				if _, err := os.Stat(defaultConfig); err == nil {
					findings = append(findings, checkConfigFile(defaultConfig))
				}
				findings = slices.Concat(findings, checkCluster(c))
			}
			err := printResult(c, findings, func(w *tabwriter.Writer) {
				for _, f := range findings {
					fmt.Fprintf(w, "%s\t%s\t%s\n", f.Grade, f.Subject, f.Found)
					if f.Advice != "" {
						fmt.Fprintf(w, "\t\t-> %s\n", f.Advice)
					}
				}
			})
			if err != nil {
				return err
			}
			for _, f := range findings {
				if f.Grade == doctor.GradeFailure && f.Subject == configurationSubject {
					return api.Errorf(api.Failed, "the configuration has an error: %s", f.Found).
						WithHint("Fix it, then run `systemctl restart vmctl` (guests keep running).")
				}
				if f.Grade == doctor.GradeFailure {
					return api.Errorf(api.Failed, "this host cannot run guests yet: %s", f.Found).
						WithHint("Follow the advice above, then run `vmctl doctor` again.")
				}
			}
			return nil
		},
	}
}
