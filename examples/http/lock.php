<?php
final class Lock
{
    public readonly int $token;
    private array $held;

    private function __construct(private string $url)
    {
    }

    /** Runs $work under a lock. Throws if it doesn't get the lock, or loses it. */
    public static function run(
        string $name, callable $work, float $ttl = 30, float $wait = 60,
    ): mixed {
        $lock = new self(getenv('API') . '/locks/' . rawurlencode($name));
        $lock->acquire($ttl, $wait);
        $lease = ['lease' => $lock->held['lease']];
        try {
            if ($lock->held['path'] !== $name) {
                throw new RuntimeException("got the lock {$lock->held['path']}");
            }
            $lock->check(0, 'the lock was granted too late');
            $result = $work($lock);
            $lock->check(0, 'the lock is lost');
            return $result;
        } finally {
            $lock->held['until'] = 0;
            try {
                $lock->send('DELETE', $lease, 10);
            } catch (RuntimeException) { // the lease expires
            }
        }
    }

    /** Renews the lease if necessary. Throws unless it lasts for $seconds more. */
    public function holdFor(float $seconds): void
    {
        ['lease' => $lease, 'ttl' => $ttl] = $this->held;
        while (($left = $this->left()) > 0 && $left < max($seconds, $ttl * 0.8)) {
            try {
                $timeout = min($ttl / 3, $left);
                $this->held = $this->send('PUT', ['lease' => $lease], $timeout);
                break;
            } catch (RuntimeException $error) {
                if (self::isRefusal($error)) {
                    $this->held['until'] = 0;
                    break;
                }
                usleep((int) (min($ttl / 30, 1) * 1e6));
            }
        }
        $this->check(0, 'the lock is lost');
        $this->check($seconds, "the lease is too short for a step of $seconds s");
    }

    /** Whether a retry would get the same error. The code is 0 without a response. */
    private static function isRefusal(RuntimeException $error): bool
    {
        $status = $error->getCode();
        return $status > 200 && $status < 500 && $status !== 429;
    }

    private function check(float $seconds, string $message): void
    {
        if ($this->left() <= $seconds) {
            throw new RuntimeException($message);
        }
    }

    private function left(): float
    {
        return $this->held['until'] - hrtime(true) / 1e9;
    }

    private function acquire(float $ttl, float $wait): void
    {
        // If a response is lost, the same key gets the same lock.
        $key = 'Idempotency-Key: ' . bin2hex(random_bytes(16));
        $end = hrtime(true) / 1e9 + $wait;
        for ($attempt = 1; ; $attempt++) {
            $left = round(max(0, $end - hrtime(true) / 1e9), 3);
            try {
                $query = ['ttl' => $ttl, 'wait' => $left];
                $this->held = $this->send('POST', $query, $left + 10, [$key]);
                $this->token = $this->held['token'];
                return;
            } catch (RuntimeException $error) {
                if ($attempt === 5 || self::isRefusal($error)) {
                    throw $error;
                }
            }
            sleep(1);
        }
    }

    private function send(
        string $method, array $query, float $timeout, array $headers = [],
    ): array {
        $started = hrtime(true) / 1e9;
        if ($token = trim((string) getenv('API_TOKEN'))) {
            $headers[] = "Authorization: Bearer $token";
        }
        $request = curl_init("$this->url?" . http_build_query($query, '', '&'));
        curl_setopt_array($request, [
            CURLOPT_CUSTOMREQUEST => $method,
            CURLOPT_HTTPHEADER => $headers,
            CURLOPT_RETURNTRANSFER => true,
            CURLOPT_TIMEOUT_MS => (int) ceil($timeout * 1000),
        ] + (getenv('API_CA') ? [CURLOPT_CAINFO => getenv('API_CA')] : []));
        $body = curl_exec($request);
        if ($body === false) {
            throw new RuntimeException(curl_error($request));
        }
        $status = curl_getinfo($request, CURLINFO_RESPONSE_CODE);
        $json = json_decode($body, true);
        if ($status !== 200 || !isset($json['valid_for'])) {
            $detail = $json['detail'] ?? '';
            throw new RuntimeException("HTTP $status $detail", $status);
        }
        return ['until' => $started + $json['valid_for']] + $json;
    }
}
