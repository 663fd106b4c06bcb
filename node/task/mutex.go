package task

import (
	"context"
	"sync"
)

// Mutex is for a lock that is held while its holder waits for a timer or for another node. Unlike with a sync.Mutex, a wait for
// it can be cancelled, and does not stop the clock of a synctest bubble. The zero value is unlocked.
type Mutex struct {
	once  sync.Once
	token chan struct{} // is full while the lock is held
	held  sync.Mutex    // is never waited for, but makes a needless Unlock fatal
}

func (m *Mutex) slot() chan struct{} {
	m.once.Do(func() { m.token = make(chan struct{}, 1) })
	return m.token
}

// Lock waits for the lock. Waiters get it in the order of their arrival.
func (m *Mutex) Lock() {
	m.slot() <- struct{}{}
	m.held.Lock()
}

// LockContext is like Lock, but stops waiting when ctx is done.
func (m *Mutex) LockContext(ctx context.Context) error {
	if m.TryLock() {
		return nil
	}

	select {
	case m.slot() <- struct{}{}:
		m.held.Lock()
		return nil
	case <-ctx.Done():
		return context.Cause(ctx)
	}
}

// TryLock takes the lock only if it is free.
func (m *Mutex) TryLock() bool {
	select {
	case m.slot() <- struct{}{}:
		m.held.Lock()
		return true
	default:
		return false
	}
}

// Unlock releases the lock, which must be held.
func (m *Mutex) Unlock() {
	m.held.Unlock()
	<-m.slot()
}

// IsLocked looks without making another goroutine's TryLock fail.
func (m *Mutex) IsLocked() bool { return len(m.slot()) > 0 }
