// Package schedule evaluates calendar schedules and retention policies for recurring snapshots and
// backups. It is pure: callers pass in the time, and it removes nothing.
//
// # Calendars
//
//   - Any number of missed runs is made up for by a single run.
//   - ParseCalendar rejects a schedule that can never be due.
//   - The supported subset of the syntax has the same meaning as in systemd.time(7).
//
// # Retention
//
//   - The newest good snapshot and all held snapshots are retained, regardless of the policy.
//   - The sequence says which snapshots are the newest. Dates only assign them to periods.
//   - An empty policy retains everything.
//   - The counts have the same meaning as in restic: a day without a snapshot does not count.
package schedule
