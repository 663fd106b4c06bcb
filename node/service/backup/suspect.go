package backup

import (
	"context"
	"fmt"
	"slices"
	"strings"
	"time"

	"vmctl/node/api"
	"vmctl/node/guest"
	"vmctl/node/records"
	"vmctl/node/service/snapshots"
	"vmctl/vm/localtime"
)

// A backup is suspect if it was read from a replica that a verification has since found to differ. No check can tell whether
// it has the damage, and if the owner's drive was at fault, it is better than the later ones. It therefore stays for its
// normal period, but does not count as good.

func (c *Catalog) replicaDoubts(guestID string) (records.ReplicaDoubts, error) {
	return records.ReplicaDoubtsOf(c.db, guestID)
}

func (c *Catalog) markSuspects(list []storedBackup) error {
	doubts, err := records.ReplicaDoubtRecords(c.db).All()
	for i, t := range list {
		list[i].isSuspect = snapshots.IsSuspect(t.Record, doubts[t.VM])
	}
	return err
}

func (t storedBackup) shortID() string { return t.ID[:min(shortIDLength, len(t.ID))] }

const whySuspect = "read from a replica that was later found to differ from the guest"

// suspectWarnings returns one warning for each guest that has suspect backups.
func suspectWarnings(list []storedBackup) (warnings []string) {
	var guests []storedBackup
	ids := map[string][]string{}
	for _, t := range list {
		if !t.isSuspect || slices.Contains(ids[t.VM], t.shortID()) { // another target may have it too
			continue
		}
		if ids[t.VM] == nil {
			guests = append(guests, t)
		}
		ids[t.VM] = append(ids[t.VM], t.shortID())
	}

	for _, t := range guests {
		warnings = append(warnings, fmt.Sprintf("backups of %s may be damaged, because they were %s: %s", t.Spec.Name, whySuspect, strings.Join(ids[t.VM], ", ")))
	}
	return warnings
}

// checkNotSuspect is for a backup that vmctl has selected, and not the user.
func (ts *Targets) checkNotSuspect(ctx context.Context, found storedBackup, from string) error {
	if !found.isSuspect {
		return nil
	}

	list, _, err := ts.listTargets(ctx, from)
	if err != nil {
		return err
	}
	hint := fmt.Sprintf("To restore it anyway, add --id %s, and then check the guest's file systems.", found.shortID())
	others := slices.DeleteFunc(list, func(t storedBackup) bool { return t.VM != found.VM || t.origin != found.origin || t.isSuspect })
	if len(others) > 0 {
		older := newestBackup(others)
		hint += fmt.Sprintf(" The newest one that is not affected is from %s: select it with --id %s.", localtime.Format(older.Time), older.shortID())
	}
	return api.Errorf(api.Conflict, "the newest backup of %s may be damaged, because it was %s", found.Spec.Name, whySuspect).WithHint("%s", hint)
}

// needsReplacement reports whether a guest's newest backup for a target may be suspect, and its schedule has not run since.
func needsReplacement(g *guest.Guest, r records.BackupStatus, doubts records.ReplicaDoubts, now time.Time) bool {
	if len(doubts) == 0 || !g.Spec().Protection.ResumesOnFailover() {
		return false
	}

	isAffected := doubts.Cover(r.Last) || (r.Waiting != "" && doubts.Cover(r.Begun))
	found := doubts[len(doubts)-1].Until
	return isAffected && r.Begun.Before(found) && found.Before(now) // a wrong date must not cause a backup in every round
}
