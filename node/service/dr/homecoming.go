package dr

import (
	"cmp"
	"context"
	"fmt"
	"slices"
	"strings"

	"vmctl/node/api"
	"vmctl/node/events"
	"vmctl/node/offsite"
	"vmctl/node/records"
	"vmctl/snapshot"
	"vmctl/vm/specs"
)

// placedFormerSpec is formerSpec with the pools that the disks are in. A spec does not follow the move of a disk.
func (s *Service) placedFormerSpec(st standing) *specs.Spec {
	former := st.formerSpec()
	if !st.hasOwnGuest() || !st.guest.IsOwner() {
		return former
	}

	former.Disks = slices.Clone(former.Disks)
	for i, d := range former.Disks {
		pool := cmp.Or(st.guest.State().Record().DuePools[d.Name], s.Pools.Of(st.guest.DiskFile(d).Path))
		if pool != "" && pool != s.Pools.OrDefault(d.Pool) && !d.IsFirmwareOrTPM() {
			former.Disks[i].Pool = pool
		}
	}
	return former
}

// withoutRemapped returns a former spec, which may be nil, without the disks and NICs that a command sends elsewhere.
func withoutRemapped(former *specs.Spec, theirs specs.Spec, chosen offsite.Mapping) *specs.Spec {
	if former == nil {
		return nil
	}

	rest := *former
	rest.Disks = slices.DeleteFunc(slices.Clone(rest.Disks), func(ours specs.Disk) bool {
		return slices.ContainsFunc(theirs.Disks, func(d specs.Disk) bool {
			return d.Name == ours.Name && chosen.Pools[cmp.Or(d.Pool, specs.LocalPool)] != ""
		})
	})
	rest.NICs = slices.DeleteFunc(slices.Clone(rest.NICs), func(ours specs.NIC) bool {
		return slices.ContainsFunc(theirs.NICs, func(nic specs.NIC) bool {
			wanted := chosen.Networks[offsite.NetworkOf(nic)]
			return nic.MAC == ours.MAC && wanted != "" && wanted != offsite.NetworkOf(ours)
		})
	})
	return &rest
}

// withFormerSettings gives a guest that returns its settings, and the size that it gave up to fit the other site.
func (st standing) withFormerSettings(theirs, former specs.Spec) specs.Spec {
	spec := records.WithSettingsOf(theirs, former)
	spec.AllowIn, spec.AllowOut = theirs.AllowIn, theirs.AllowOut // the rules move with the guest
	spec.Template = theirs.Template
	spec.Locked = theirs.Locked || former.Locked
	spec.Autostart = spec.Autostart && !spec.Template
	if st.progress == nil {
		return spec
	}

	if st.progress.TheirSize.CPUs == theirs.CPUs {
		spec.CPUs = former.CPUs
		spec.MaxCPUs = former.MaxCPUs
	}
	if st.progress.TheirSize.MemoryBytes == int64(theirs.Memory) {
		spec.Memory = former.Memory
		spec.MaxMemory = former.MaxMemory
	}
	return spec
}

// reportLeftOut says what a guest has not kept of its state at the other site, and of the one in which it left its home.
func (w *worker) reportLeftOut(st standing, point offsite.Point) []string {
	warnings := w.Cloner.ReportLeftOut(w.id, point.Record, "what it was at site "+st.claim.Site)
	if st.source == nil && st.claim.Former != nil {
		former := st.claim.Former.WithSecrets(point.Record.Spec.Secrets()) // the claim has none to compare
		warnings = append(warnings, w.Cloner.ReportLeftOut(w.id, snapshot.Record{Spec: former}, "what it was when it left")...)
	}
	return warnings
}

// reportInterrupted is reportLeftOut for a takeover whose agent has stopped after it created the guest.
func (w *worker) reportInterrupted(ctx context.Context, st standing) {
	_, points, _ := w.service.pointsOf(ctx, st) // the streaming reports an error
	point, found := offsite.Contents{Points: points}.Find(st.claim.Point)
	if found {
		warnings := w.reportLeftOut(st, point)
		w.update(func(now *workerState) { now.warnings = warnings })
	}
}

// arrivalWarnings returns what the other site has said about its takeover.
func arrivalWarnings(site string, theirs offsite.Status) (warnings []string) {
	for line := range strings.Lines(theirs.ArrivalWarnings) {
		line = strings.TrimSpace(line)
		text := plain(line)
		if len(text) < len(line) {
			text += "... (`vmctl events` there has the rest)"
		}
		warnings = append(warnings, "site "+site+": "+text)
	}
	return warnings
}

// enableAsRemembered continues a replication that this site has forgotten, with the settings that the other one lists.
func (s *Service) enableAsRemembered(id, name string, listing offsite.Listing) (warnings []string, _ error) {
	settings, warnings := rememberedSettings(plain(name), listing.Settings[id])
	for _, text := range warnings {
		s.Journal.Record(events.Warning, "dr-enabled", "", text)
	}
	return warnings, s.enable(id, name, settings)
}

func rememberedSettings(name string, known offsite.Settings) (_ records.DRGuest, warnings []string) {
	err := api.DREnableOptions{RPOSeconds: known.RPO.Seconds(), Rate: &known.Rate}.Check()
	if known.RPO == 0 || err != nil {
		warning := fmt.Sprintf("the other site does not say how %s was replicated, so it has an RPO of %v and the default --rate and --if-unreachable; "+
			"`vmctl dr enable %[1]s` changes them", name, api.DefaultRPO)
		return records.DRGuest{RPO: api.DefaultRPO}, []string{warning}
	}

	if known.StartsIfUnreachable {
		warnings = append(warnings, name+" has --if-unreachable start again, so it starts here even if the other site does not answer")
	}
	return records.DRGuest{RPO: known.RPO, Rate: known.Rate, StartsIfUnreachable: known.StartsIfUnreachable}, warnings
}
