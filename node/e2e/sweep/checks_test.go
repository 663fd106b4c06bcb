package sweep

import (
	"bytes"
	"cmp"
	"context"
	"encoding/binary"
	"errors"
	"fmt"
	"io"
	"io/fs"
	"os"
	"os/exec"
	"path/filepath"
	"regexp"
	"slices"
	"strings"
	"time"

	"vmctl/node/api"
	"vmctl/packaging/lab"
	"vmctl/vm/specs"
)

// view is what the nodes report about a site that has come to rest.
type view struct {
	facts  facts
	guests []api.VM // as their owners see them
}

// loadAlarms describe the test machine, and not the site.
var loadAlarms = []string{"host-busy", "host-memory", "host-hot", "disk-slow", "disk-filling", "guest-busy", "network-errors"}

// settle waits until the site is at rest and healthy, and expect, unless it is nil, accepts its facts.
func (s *site) settle(ctx context.Context, expect func(facts) error) (v view, _ error) {
	err := s.await(ctx, func() (err error) {
		if v, err = s.observe(ctx); err == nil && expect != nil {
			err = expect(v.facts)
		}
		return err
	})
	if err != nil && ctx.Err() == nil {
		err = cmp.Or(s.checkHistories(), err) // lost data matters more, and may be the cause
	}
	return v, err
}

// observe fails unless all nodes agree, no job runs, and all guests are in their desired states. Unless a node is in
// maintenance, the site must also be PROTECTED, without an alarm.
func (s *site) observe(ctx context.Context) (v view, _ error) {
	ctx, cancel := context.WithTimeout(ctx, s.patience)
	defer cancel()
	v.facts = facts{}
	var statuses []api.Status
	for _, h := range s.Nodes() {
		status, err := s.clients[h].Status(ctx)
		if err != nil {
			return v, fmt.Errorf("%s does not answer: %w", h.Name, err)
		}
		if err := s.checkHealth(status, knowsOfMaintenance(status)); err != nil { // most polls end here, and spare the other nodes
			return v, err
		}
		if statuses = append(statuses, status); status.Node.Maintenance {
			v.facts[h.Name+"/maintenance"] = yes
		}
	}
	for _, status := range statuses {
		if err := cmp.Or(checkAgreement(status, statuses[0]), s.checkHealth(status, len(v.inMaintenance()) > 0)); err != nil {
			return v, err
		}
		if err := checkKeys(status.Cluster, statuses[0].Cluster); err != nil {
			return v, err
		}
		v.facts[status.Node.Name+"/version"] = status.Node.Version
	}
	v.facts[rotationsFact] = fmt.Sprint(statuses[0].Cluster.Keys.Rotation)
	if jobs, err := s.clients[s.A].Jobs(ctx); err != nil || len(jobs) > 0 {
		return v, cmp.Or(err, fmt.Errorf("jobs remain: %+v", jobs))
	}
	histories, err := s.histories()
	if err != nil {
		return v, err
	}
	for _, listed := range statuses[0].VMs {
		guest, err := cmp.Or(s.clients[s.Node(listed.Owner)], s.clients[s.A]).VM(ctx, listed.Name)
		if err != nil {
			return v, err
		}
		s.noteCheckpoint(guest)
		restores, _ := s.checkHistory(histories, guestID(guest.Name)) // checkHistories reports the error
		if err := cmp.Or(checkDesiredState(guest, len(v.inMaintenance()) > 0), v.facts.addGuest(guest, restores)); err != nil {
			return v, err
		}
		v.guests = append(v.guests, guest)
	}
	return v, s.observeTargetKey(ctx, v.facts)
}

func knowsOfMaintenance(status api.Status) bool {
	return status.Node.Maintenance ||
		status.Cluster != nil && slices.ContainsFunc(status.Cluster.Members, func(m api.Member) bool { return m.State == api.MemberMaintenance })
}

func (v view) inMaintenance() (hosts []string) {
	for key := range v.facts {
		if host, found := strings.CutSuffix(key, "/maintenance"); found {
			hosts = append(hosts, host)
		}
	}
	return hosts
}

func checkAgreement(status, first api.Status) error {
	describe := func(status api.Status) (guests []string) {
		for _, v := range status.VMs {
			guests = append(guests, fmt.Sprintf("%s on %s (run: %t)", v.Name, v.Owner, v.Run))
		}
		slices.Sort(guests)
		return guests
	}
	if own, others := describe(status), describe(first); !slices.Equal(own, others) {
		return fmt.Errorf("the nodes disagree: %s knows %q, but %s knows %q", status.Node.Name, own, first.Node.Name, others)
	}
	return nil
}

func (s *site) checkHealth(status api.Status, inMaintenance bool) error {
	node, cluster := status.Node.Name, status.Cluster
	isProtected := func(v api.VM) bool { return v.Protection.Level != specs.ProtectNone }
	if !inMaintenance && !status.Protected && slices.ContainsFunc(status.VMs, isProtected) {
		return fmt.Errorf("%s does not report PROTECTED: %s", node, status.Summary)
	}
	for _, alarm := range status.Node.Alarms {
		if !inMaintenance && !slices.Contains(loadAlarms, alarm.Kind) {
			return fmt.Errorf("%s has the alarm %s: %s", node, alarm.Kind, alarm.Text)
		}
	}
	switch {
	case cluster == nil || len(cluster.Members) != len(s.Nodes()) || slices.ContainsFunc(cluster.Members, func(m api.Member) bool { return !m.Reachable }):
		return fmt.Errorf("%s does not reach all nodes", node)
	case !s.isPair():
		return lab.CheckEtcdComplete(*cluster)
	case cluster.Witness == nil || !cluster.Witness.Reachable:
		return fmt.Errorf("%s does not reach the witness", node)
	}
	return nil
}

func checkDesiredState(v api.VM, inMaintenance bool) error {
	switch {
	case v.Run && v.State != "running" || !v.Run && v.State != "stopped":
		return fmt.Errorf("%s is %s (run: %t): %s", v.Name, v.State, v.Run, v.Reason)
	case v.Protection.Configured != "" || v.Arriving != nil || v.Filling != nil || v.Replica != nil && v.Replica.Seed != nil:
		return fmt.Errorf("%s is still being migrated or restored", v.Name)
	case v.Run && !inMaintenance && v.Covered() != v.Protection.Level && v.Protection.Level != specs.ProtectNone:
		return fmt.Errorf("%s has only the protection %s: %+v", v.Name, v.Covered(), v.Replica)
	case !inMaintenance && v.Protection.Level != specs.ProtectNone && currentReplica(v) == "":
		return fmt.Errorf("%s has no current replica: %+v", v.Name, v.Redundancy)
	}
	return nil
}

// currentReplica returns the host that has an in-sync replica of a guest, which may be stopped, or "".
func currentReplica(v api.VM) string {
	if v.Protection.Level == specs.ProtectNone || v.Redundancy == nil || !v.Redundancy.ReplicaCurrent {
		return ""
	}
	return v.Redundancy.Partner
}

func (s *site) noteCheckpoint(v api.VM) {
	if v.Checkpoint != nil && v.Protection.Resumes() && v.Protection.Configured == "" {
		s.promise(guestID(v.Name), func(p *promise) {
			p.checkpoints = append(p.checkpoints, knownCheckpoint{time.Now(), v.Checkpoint.Time.Time})
		})
	}
}

func (s *site) checkHistories() error {
	histories, err := s.histories()
	for id := range histories {
		err = cmp.Or(err, errorOf(s.checkHistory(histories, id)))
	}
	return err
}

// awaitWrites waits until guests have acknowledged a number of writes since a time.
func (s *site) awaitWrites(ctx context.Context, since time.Time, count int, ids ...string) error {
	return s.await(ctx, func() error { return s.checkWrites(since, count, ids...) })
}

// check makes all final checks. The site must recover by itself, with facts that expect accepts. check then removes
// the guests, which must leave nothing behind.
func (s *site) check(ctx context.Context, expect func(facts) error) error {
	if _, err := s.settle(ctx, expect); err != nil {
		return err
	}
	s.note("settled")
	v, err := s.awaitTidy(ctx, expect)
	if err != nil {
		return err
	}
	if v, err = s.runEverything(ctx, v); err != nil {
		return err
	}
	for _, guest := range v.guests {
		if err := s.verifyReplica(ctx, guest); err != nil {
			return err
		}
	}
	if err := cmp.Or(s.checkHistories(), s.checkLogs()); err != nil {
		return err
	}
	s.note("checked")
	return s.empty(ctx, v)
}

// awaitTidy waits until a settled site has the right files.
func (s *site) awaitTidy(ctx context.Context, expect func(facts) error) (v view, _ error) {
	err := s.await(ctx, func() (err error) {
		if v, err = s.observe(ctx); err != nil {
			return err
		}
		if err := expect(v.facts); err != nil {
			return err
		}
		return cmp.Or(s.checkDiverged(v), s.checkFiles(v), s.checkContent(v), s.compareStoppedReplicas(ctx, v))
	})
	return v, err
}

// runEverything ends maintenance and starts the stopped guests, because only a running guest shows what its disk has.
func (s *site) runEverything(ctx context.Context, v view) (_ view, err error) {
	began, ids := time.Now(), []string{}
	for _, host := range v.inMaintenance() {
		if _, err := s.clients[s.Node(host)].Maintenance(ctx, false); err != nil {
			return v, fmt.Errorf("end the maintenance of %s: %w", host, err)
		}
	}
	for _, guest := range v.guests {
		if ids = append(ids, guestID(guest.Name)); !guest.Run {
			client := *s.clients[s.Node(guest.Owner)]
			client.Force = true // the test machine's memory is not the subject
			if _, err := client.Act(ctx, guest.Name, api.Start, 0); err != nil {
				return v, fmt.Errorf("%s does not start: %w", guest.Name, err)
			}
		}
	}
	if err := s.awaitWrites(ctx, began, 1, ids...); err != nil {
		return v, cmp.Or(s.checkHistories(), err)
	}
	return s.settle(ctx, nil)
}

func (s *site) verifyReplica(ctx context.Context, v api.VM) error {
	if v.Protection.Level == specs.ProtectNone {
		return nil
	}
	var result api.ReplicaVerification
	err := s.await(ctx, func() (err error) {
		result, err = s.clients[s.Node(v.Owner)].Verify(ctx, v.Name, ignoreProgress)
		return err
	})
	if err != nil {
		return fmt.Errorf("verify the replica of %s: %w", v.Name, err)
	} else if result.State != api.VerifyEqual {
		return fmt.Errorf("the replica of %s differs: %+v", v.Name, result)
	}
	return nil
}

// compareStoppedReplicas compares the files, because a start would repair the replica unnoticed.
func (s *site) compareStoppedReplicas(ctx context.Context, v view) error {
	for _, guest := range v.guests {
		if guest.Run || currentReplica(guest) == "" {
			continue
		}
		for _, d := range guest.Disks {
			images := s.imagesOf(s.Node(currentReplica(guest)), guest.UUID)
			if !slices.ContainsFunc(images, func(image string) bool {
				return strings.Contains(filepath.Base(image), d.Name) && s.isCopyOf(ctx, guest, d, image)
			}) {
				return fmt.Errorf("the replica of %s differs: none of %q equals %s", guest.Name, images, d.Path)
			}
		}
	}
	return nil
}

// isCopyOf reports whether a raw image equals a stopped guest's disk, apart from a write that was in flight when the guest was killed.
func (s *site) isCopyOf(ctx context.Context, guest api.VM, d api.DiskFile, image string) bool {
	isEqualFrom := func(offset int) bool {
		options := func(format, path string) string {
			return fmt.Sprintf("driver=raw,offset=%d,file.driver=%s,file.file.filename=%s", offset, format, path)
		}
		return exec.CommandContext(ctx, "qemu-img", "compare", "-U", "--image-opts", options(d.Format, d.Path), options("raw", image)).Run() == nil
	}
	if isEqualFrom(0) {
		return true
	}
	file, err := os.Open(image)
	if err != nil {
		return false
	}
	defer file.Close()
	var counter uint32
	err = binary.Read(io.NewSectionReader(file, sectorSize, sectorSize), binary.LittleEndian, &counter)
	histories, _ := s.histories() // checkHistories reports the error
	h := histories[guestID(guest.Name)]
	return err == nil && h.hadCounter(int64(counter), span{from: time.Now()}) && isEqualFrom(2*sectorSize)
}

// checkDiverged accepts diverged disks only on a host that has run the guest, or has lost it to a takeover. That host must have
// failed, or its successor must have lost its power, and with it the writes that were not flushed yet. A replica
// also keeps what an owner overwrites after a power cut.
func (s *site) checkDiverged(v view) error {
	for _, guest := range v.guests {
		for _, diverged := range guest.Kept {
			hasFollowedACrash := diverged.OfReplica && diverged.ReplicaComplete && len(s.wasCut) > 0
			if hasFollowedACrash {
				continue
			}

			traces, err := s.Node(diverged.Node).SerialTraces()
			if err != nil {
				return err
			}
			hasRun := slices.ContainsFunc(traces, func(t lab.SerialTrace) bool { return t.HasRun && guestID(t.Guest) == guestID(guest.Name) })
			// A host that has failed in a start or a resume does not know whether the guest has written.
			hasRun = hasRun || len(s.logLines(`took over from `+diverged.Node+`\b.* vm=`+guestID(guest.Name)+`\b`)) > 0
			wasTakenOver := len(s.logLines(`takes the stopped guest `+guestID(guest.Name)+`(?:-\S*)? over from node `+diverged.Node)) > 0
			if !s.failed[diverged.Node] && !s.wasCut[guest.Owner] || !hasRun && !wasTakenOver {
				return fmt.Errorf("%s has false diverged disks: %+v", guest.Name, diverged)
			}
		}
	}
	return nil
}

// filesOf lists a host's files, apart from its sockets.
func (s *site) filesOf(h *lab.Host) (paths []string) {
	for _, root := range []string{h.StateDir(), s.pools[h], h.GuestRAMDir()} {
		_ = filepath.WalkDir(root, func(path string, entry fs.DirEntry, err error) error {
			if err == nil && (!entry.IsDir() || uuidPattern.MatchString(entry.Name())) {
				paths = append(paths, path)
			}
			return nil // a file may vanish meanwhile
		})
	}
	return paths
}

var (
	uuidPattern   = regexp.MustCompile(`[0-9a-f]{8}(-[0-9a-f]{4}){3}-[0-9a-f]{12}`)
	imageFile     = regexp.MustCompile(`\.(raw|qcow2)$`)
	temporaryFile = regexp.MustCompile(`\.(tmp|new|part|partial)\b`)
	// hostFile matches the stores that collect their own garbage.
	hostFile = regexp.MustCompile(`/s/(etcd|snapshots)/`)
)

// belongsTo reports whether a file is a guest's. In a pool, its name has only the start of the UUID.
func belongsTo(path, uuid string) bool { return strings.Contains(path, uuid[:8]) }

// imagesOf lists a host's disk images of a guest, apart from diverged ones.
func (s *site) imagesOf(h *lab.Host, uuid string) []string {
	return slices.DeleteFunc(s.filesOf(h), func(path string) bool {
		return !belongsTo(path, uuid) || !imageFile.MatchString(path) || strings.Contains(path, "/kept-epoch-") || s.isKept(path)
	})
}

// checkFiles checks that each file belongs to a guest, and that only its owner and its partner have its disks, once each.
func (s *site) checkFiles(v view) error {
	for _, h := range s.Nodes() {
		for _, path := range s.filesOf(h) {
			isOwned := slices.ContainsFunc(v.guests, func(guest api.VM) bool { return belongsTo(path, guest.UUID) })
			if !hostFile.MatchString(path) && !s.isKept(path) && (temporaryFile.MatchString(path) || !isOwned && !s.emptyFiles[path]) {
				return fmt.Errorf("%s has the leftover file %s", h.Name, path)
			}
		}
	}
	for _, guest := range v.guests {
		partner := ""
		if guest.Protection.Level != specs.ProtectNone && guest.Redundancy != nil {
			partner = guest.Redundancy.Partner
		}
		for _, h := range s.Nodes() {
			images := s.imagesOf(h, guest.UUID)
			isInPair := h.Name == guest.Owner || h.Name == partner
			// A former replica stays as the base of diverged blocks that hold the only copy of some writes.
			isDiverged := func(d api.DivergedDisks) bool {
				return d.Node == h.Name && (!d.Blocks || !isInPair && !d.ReplicaComplete)
			}
			if len(images) == 0 || slices.ContainsFunc(guest.Kept, isDiverged) {
				continue
			}
			// Only a replica that is in use learns of the removal of a disk.
			isCurrent := h.Name == guest.Owner || h.Name == currentReplica(guest)
			if isInPair && isCurrent && len(images) > len(guest.Disks) || !isInPair && !s.hasSeed(h, guest) {
				return fmt.Errorf("%s has a leftover file of %s among %q", h.Name, guest.Name, images)
			}
		}
	}
	return checkDiskSizes(v)
}

// hasSeed reports whether a host's copy of a guest is a seed that never became the replica. It stays for ten minutes, so that
// the move can be repeated cheaply.
func (s *site) hasSeed(h *lab.Host, guest api.VM) bool {
	seeded := `"the owner opens a seed".* seed=` + h.Name + ` guest=` + guest.UUID
	assigned := `the replica of ` + guestID(guest.Name) + `(?:-\S*)? moves from node \S+ to node ` + h.Name
	lines := s.logLines(seeded + `|` + assigned)
	return len(lines) > 0 && strings.HasSuffix(slices.Max(lines), guest.UUID)
}

// logLines returns the scenario's log lines of all nodes that match a pattern, from their time to the end of the match.
func (s *site) logLines(pattern string) (lines []string) {
	line := regexp.MustCompile(`time=.*(` + pattern + `)`)
	for _, h := range s.Nodes() {
		lines = append(lines, line.FindAllString(string(lab.ReadFileFrom(h.AgentLogPath(), s.logOffsets[h])), -1)...)
	}
	return lines
}

func checkDiskSizes(v view) error {
	for _, guest := range v.guests {
		for _, d := range guest.Disks {
			info, err := os.Stat(d.Path)
			if err != nil {
				return fmt.Errorf("%s lacks a disk: %w", guest.Name, err)
			}
			if size := v.facts[guestID(guest.Name)+"/"+d.Name]; d.Format == specs.FormatRaw && fmt.Sprint(info.Size()) != size {
				return fmt.Errorf("the operation is half done: %s has %d bytes, but the spec says %s", d.Path, info.Size(), size)
			}
		}
	}
	return nil
}

func (s *site) checkLogs() error {
	for _, h := range s.members() {
		if log := lab.ReadFileFrom(h.AgentLogPath(), s.logOffsets[h]); bytes.Contains(log, []byte("panic:")) || bytes.Contains(log, []byte("fatal error:")) {
			return fmt.Errorf("the agent of %s has crashed", h.Name)
		}
	}
	return nil
}

// empty removes the guests and the backup target, and checks that nothing of them remains.
func (s *site) empty(ctx context.Context, v view) error {
	for _, guest := range v.guests {
		if err := s.clients[s.Node(guest.Owner)].Remove(ctx, guest.Name, true); err != nil {
			return fmt.Errorf("%s cannot be removed: %w", guest.Name, err)
		}
	}
	backups := api.BackupClient{Client: s.clients[s.A]}
	targets, err := backups.Places(ctx)
	if err == nil && len(targets) > 0 {
		err = errors.Join(backups.RemovePlace(ctx, targetName), os.RemoveAll(s.newKeyPath()))
	}
	if err != nil {
		return fmt.Errorf("remove the backup target: %w", err)
	}
	if _, err := s.settle(ctx, func(f facts) error {
		if len(f) > len(s.Nodes())+1 { // each host has its version, and the site its count of rotations
			return fmt.Errorf("removed guests remain: %v", f)
		}
		return cmp.Or(s.removeSnapshots(ctx), s.checkFiles(view{}), s.checkNoProcesses(ctx))
	}); err != nil {
		return fmt.Errorf("after the removal of all guests: %w", err)
	}
	err = errors.Join(os.RemoveAll(s.scratch), os.Mkdir(s.scratch, 0o700))
	for _, h := range s.Nodes() {
		err = errors.Join(err, h.ClearSerialTraces())
	}
	for _, path := range s.keptFiles() {
		err = errors.Join(err, os.Remove(path))
	}
	return err
}

// removeSnapshots removes the snapshots, which outlive their guests.
func (s *site) removeSnapshots(ctx context.Context) error {
	for _, client := range s.clients {
		snapshots, err := client.Snapshots(ctx, "")
		for _, snapshot := range snapshots {
			err = cmp.Or(err, client.RemoveSnapshot(ctx, snapshot.VM, snapshot.Name))
		}
		if err != nil {
			return fmt.Errorf("remove the snapshots: %w", err)
		}
	}
	return nil
}

func (s *site) checkNoProcesses(ctx context.Context) error {
	for _, h := range s.Nodes() {
		if processes, err := h.Processes(ctx); err != nil {
			return err
		} else if slices.ContainsFunc(processes, func(p lab.Process) bool { return p.IsKind("qemu") || p.IsKind("guard") }) {
			return fmt.Errorf("%s has a leftover QEMU or guard", h.Name)
		}
	}
	return nil
}

// awaitNoVotes checks that no node of an empty site keeps a vote or lease record. Nodes drop those only every
// 20 s, so this check follows a site's last scenario instead of each.
func (s *site) awaitNoVotes(ctx context.Context) error {
	s.patience = max(s.patience, time.Minute)
	return s.await(ctx, func() error {
		for h, client := range s.clients {
			cluster, err := client.Cluster(ctx)
			if err != nil {
				return err
			}
			for _, m := range cluster.Members {
				if m.Name == h.Name && m.Votes+m.EndedSeats > 0 {
					return fmt.Errorf("%s has %d leftover votes and %d leftover lease records", h.Name, m.Votes, m.EndedSeats)
				}
			}
		}
		return nil
	})
}
