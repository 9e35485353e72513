mod damage;
mod proxy;
mod retries;
mod ttl;
