package crashes

import (
	"bytes"
	"errors"
	"fmt"
	"io/fs"
	"os"
	"path/filepath"
	"regexp"
	"slices"
	"strings"
	"time"

	"vmctl/node/api"
	"vmctl/node/service/agenttest"
	"vmctl/vm/specs"
)

// patience is how long a site may take to recover, by its own clock.
const patience = 3 * time.Minute

// site adds the checks to the hosts of a test.
type site struct {
	*agenttest.Site
	failedHosts []string
	isHomeLost  bool // the operation's preparation has cut the power of the whole first site
	// hasIntervened is set once the user has done what the manual asks for after an interruption.
	hasIntervened bool
	hasLaterData  bool // see writeLaterData
}

// view is what the nodes report about a site that has come to rest.
type view struct {
	facts  facts
	guests []api.VM // as their owners see them
}

// settle waits until the site is at rest and healthy, and until check, unless it is nil, accepts it.
func (s *site) settle(check func(view) error) (v view, _ error) {
	err := s.Await(patience, func() (err error) {
		v, err = s.observe()
		if err == nil && check != nil {
			err = check(v)
		}
		return err
	})
	return v, err
}

// observe fails unless all nodes agree, no job runs, and all guests are in their desired states. Unless a node is in
// maintenance, the site must also be PROTECTED, without an alarm.
func (s *site) observe() (view, error) {
	v := view{facts: facts{}}
	ctx := s.T.Context()
	for _, n := range s.Agents {
		if n.Self.Record().Maintenance {
			v.facts[n.Node+"/maintenance"] = yes
		}
	}
	isInMaintenance := len(v.facts) > 0

	var first api.Status
	for i, n := range s.Agents {
		status, err := n.Client.Status(ctx)
		if err != nil {
			return v, fmt.Errorf("%s does not answer: %w", n.Node, err)
		}
		if i == 0 {
			first = status
		}
		err = errors.Join(s.checkCluster(status), checkAgreement(status, first))
		if err == nil && !isInMaintenance {
			err = checkHealth(status)
		}
		if err != nil {
			return v, err
		}
	}
	v.facts["site/rotations"] = fmt.Sprint(first.Cluster.Keys.Rotation)
	v.facts["site/lease"] = fmt.Sprint(first.Cluster.LeaseSeconds)
	if first.Cluster.Etcd != nil {
		v.facts["site/grown"] = yes
	}

	err := s.checkNoJob()
	if err != nil {
		return v, err
	}

	for _, listed := range first.VMs {
		owner := s.Agent(listed.Owner)
		if owner == nil {
			return v, fmt.Errorf("%s has no owner", listed.Name)
		}
		guest, err := owner.Client.VM(ctx, listed.Name)
		if err != nil {
			return v, err
		}
		err = errors.Join(s.checkDesiredState(guest), v.facts.addGuest(guest))
		if err == nil && !isInMaintenance {
			err = checkProtection(guest)
		}
		if err != nil {
			return v, err
		}
		v.guests = append(v.guests, guest)
	}
	return v, nil
}

func (s *site) checkNoJob() error {
	jobs, err := s.A.Client.Jobs(s.T.Context())
	if err == nil && len(jobs) > 0 {
		return fmt.Errorf("jobs remain: %+v", jobs)
	}
	return err
}

func (s *site) checkCluster(status api.Status) error {
	node, cluster := status.Node.Name, status.Cluster
	isUnreachable := func(m api.Member) bool { return !m.Reachable }
	switch {
	case cluster == nil || len(cluster.Members) != len(s.Agents) || slices.ContainsFunc(cluster.Members, isUnreachable):
		return fmt.Errorf("%s does not reach all nodes", node)
	case cluster.Witness != nil && !cluster.Witness.Reachable:
		return fmt.Errorf("%s does not reach the witness", node)
	case len(s.Agents) > 2 && (cluster.Etcd == nil || cluster.Etcd.Problem != "" || len(cluster.Etcd.Members) != 3):
		return fmt.Errorf("the etcd of %s is not complete: %+v", node, cluster.Etcd)
	}
	return nil
}

func checkAgreement(status, first api.Status) error {
	describe := func(status api.Status) (guests []string) {
		for _, v := range status.VMs {
			guests = append(guests, fmt.Sprintf("%s on %s (run: %t)", v.Name, v.Owner, v.Run))
		}
		slices.Sort(guests)
		return guests
	}

	own, others := describe(status), describe(first)
	if !slices.Equal(own, others) {
		return fmt.Errorf("the nodes disagree: %s knows %q, but %s knows %q", status.Node.Name, own, first.Node.Name, others)
	}
	return nil
}

func checkHealth(status api.Status) error {
	isProtected := func(v api.VM) bool { return v.Protection.Level != specs.ProtectNone }
	if !status.Protected && slices.ContainsFunc(status.VMs, isProtected) {
		return fmt.Errorf("%s does not report PROTECTED: %s", status.Node.Name, status.Summary)
	}
	if len(status.Node.Alarms) > 0 {
		alarm := status.Node.Alarms[0]
		return fmt.Errorf("%s has the alarm %s: %s", status.Node.Name, alarm.Kind, alarm.Text)
	}
	return nil
}

func (s *site) checkDesiredState(v api.VM) error {
	wanted := "stopped"
	if v.Run {
		wanted = "running"
	}
	execution, isExecuting := s.QEMU.Execution(v.UUID)

	switch {
	case v.State != wanted:
		return fmt.Errorf("%s is %s instead of %s: %s", v.Name, v.State, wanted, v.Reason)
	case isExecuting != v.Run || (isExecuting && execution.Host != v.Owner):
		return fmt.Errorf("%s is %s on %s, but executes on %q", v.Name, v.State, v.Owner, execution.Host)
	case v.Protection.Configured != "" || v.Arriving != nil || v.Filling != nil || (v.Replica != nil && v.Replica.Seed != nil):
		return fmt.Errorf("%s is still being migrated or restored", v.Name)
	}
	return nil
}

func checkProtection(v api.VM) error {
	switch {
	case v.Protection.Level == specs.ProtectNone:
		return nil
	case v.Run && v.Covered() != v.Protection.Level:
		return fmt.Errorf("%s has only the protection %s: %+v", v.Name, v.Covered(), v.Replica)
	case currentReplica(v) == "":
		return fmt.Errorf("%s has no current replica: %+v", v.Name, v.Redundancy)
	}
	return nil
}

// bootData is at the start of each guest's first disk.
var bootData = bytes.Repeat([]byte("the guest's data"), 256)

// laterData is what writeLaterData writes after a snapshot.
var laterData = bytes.Repeat([]byte("a later write"), 256)

const laterOffset = 512 << 10

var (
	uuidPattern   = regexp.MustCompile(`[0-9a-f]{8}(-[0-9a-f]{4}){3}-[0-9a-f]{12}`)
	temporaryFile = regexp.MustCompile(`\.(tmp|new|part|partial|patch)\b`)
)

// filesOf lists the files and directories that a host has of guests, and its temporary files.
func filesOf(n *agenttest.Agent) (paths []string) {
	for _, root := range []string{n.Config.StateDir, n.Config.RAMDir} {
		_ = filepath.WalkDir(root, func(path string, entry fs.DirEntry, err error) error {
			switch {
			case err != nil: // a file may vanish meanwhile
			case entry.IsDir() && entry.Name() == "snapshots": // the store collects its own garbage
				return fs.SkipDir
			case uuidPattern.MatchString(path) || temporaryFile.MatchString(path):
				paths = append(paths, path)
			}
			return nil
		})
	}
	return paths
}

func imagesOf(n *agenttest.Agent, uuid string) []string {
	return slices.DeleteFunc(filesOf(n), func(path string) bool {
		return !strings.Contains(path, uuid) || !strings.HasSuffix(path, ".raw") || strings.Contains(path, "/kept-epoch-")
	})
}

// checkFiles checks that each file belongs to a guest, and that the guests' disks and replicas have the right content.
func (s *site) checkFiles(v view) error {
	for _, n := range s.Agents {
		for _, path := range filesOf(n) {
			isOwned := slices.ContainsFunc(v.guests, func(guest api.VM) bool { return strings.Contains(path, guest.UUID) })
			if !isOwned || temporaryFile.MatchString(path) {
				return fmt.Errorf("%s has the leftover file %s", n.Node, path)
			}
		}
	}

	for _, guest := range v.guests {
		err := errors.Join(s.checkDisks(guest, v.facts), s.checkDiverged(guest))
		if err != nil {
			return err
		}
	}
	return nil
}

func (s *site) checkDisks(guest api.VM, f facts) error {
	for _, host := range []string{guest.Owner, currentReplica(guest)} {
		if host == "" {
			continue
		}
		images := imagesOf(s.Agent(host), guest.UUID)
		if len(images) > len(guest.Disks) {
			return fmt.Errorf("%s has a leftover file of %s among %q", host, guest.Name, images)
		}
	}

	for i, d := range guest.Disks {
		content, err := os.ReadFile(d.Path)
		if err != nil {
			return fmt.Errorf("%s lacks a disk: %w", guest.Name, err)
		}
		size := f[guestID(guest.Name)+"/"+d.Name]
		if specs.Size(len(content)).String() != size {
			return fmt.Errorf("the operation is half done: %s has %d bytes, but the spec says %s", d.Path, len(content), size)
		}
		if i == 0 && !bytes.HasPrefix(content, bootData) {
			return fmt.Errorf("%s has lost the data of %s", guest.Name, d.Name)
		}
		wantsLaterData := s.hasLaterData && len(guest.Disks) > 1
		if i == 0 && bytes.HasPrefix(content[laterOffset:], laterData) != wantsLaterData {
			return fmt.Errorf("the operation is half done: the content of %s does not fit the %d disks of %s", d.Name, len(guest.Disks), guest.Name)
		}
		if !s.hasEqualReplica(guest, d.Name, content) {
			return fmt.Errorf("the replica of %s differs in %s", guest.Name, d.Name)
		}
	}
	return nil
}

func (s *site) hasEqualReplica(guest api.VM, disk string, content []byte) bool {
	partner := s.Agent(currentReplica(guest))
	if partner == nil {
		return true
	}
	return slices.ContainsFunc(imagesOf(partner, guest.UUID), func(path string) bool {
		replica, err := os.ReadFile(path)
		return err == nil && strings.Contains(filepath.Base(path), disk) && bytes.Equal(replica, content)
	})
}

// checkDiverged accepts diverged disks only on a host that has failed.
func (s *site) checkDiverged(guest api.VM) error {
	for _, diverged := range guest.Kept {
		if !slices.Contains(s.failedHosts, diverged.Node) {
			return fmt.Errorf("%s has false diverged disks: %+v", guest.Name, diverged)
		}
	}
	return nil
}

// check waits until the site has recovered by itself, with facts that expect accepts. It then removes the guests, which must
// leave nothing behind.
func (s *site) check(expect func(view) error) error {
	v, err := s.settle(func(v view) error { return errors.Join(expect(v), s.checkFiles(v)) })
	if err != nil {
		return err
	}
	problems := s.QEMU.Problems()
	if len(problems) > 0 {
		return errors.New(strings.Join(problems, "; "))
	}

	s.Note("remove the guests")
	for _, guest := range v.guests {
		err := s.Agent(guest.Owner).Client.Remove(s.T.Context(), guest.Name, true)
		if err != nil {
			return fmt.Errorf("%s cannot be removed: %w", guest.Name, err)
		}
	}
	return s.Await(patience, s.checkEmpty)
}

func (s *site) checkEmpty() error {
	for _, n := range s.Agents {
		if len(n.Guests.List()) > 0 || n.QEMU.Running() > 0 {
			return fmt.Errorf("%s has a leftover guest or QEMU", n.Node)
		}
	}
	return s.checkFiles(view{})
}
